"""The stream that logs are written to."""

from wheelsched import logformat
from wheelsched.logformat import lasting


def test_logging_to_a_closed_file_does_not_raise(tmp_path):
    with (tmp_path / "log").open("w") as file:
        stream = lasting(file)
        stream.write("kept\n")

    assert stream.write("lost\n") == 5
    stream.close()
    assert (tmp_path / "log").read_text() == "kept\n"


def test_the_stream_works_after_python_has_cleared_its_module(tmp_path, monkeypatch):
    with (tmp_path / "log").open("w") as file:
        stream = lasting(file)
        with monkeypatch.context() as at_exit:
            for name in [name for name in vars(logformat) if not name.startswith("__")]:
                at_exit.setattr(logformat, name, None)
            stream.write("last\n")
            stream.flush()
        assert (tmp_path / "log").read_text() == "last\n"
