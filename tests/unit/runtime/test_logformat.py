"""The stream that logs are written to."""

from wheelsched.logformat import lasting


def test_logging_to_a_closed_file_does_not_raise(tmp_path):
    with (tmp_path / "log").open("w") as file:
        stream = lasting(file)
        stream.write("kept\n")

    assert stream.write("lost\n") == 5
    stream.close()
    assert (tmp_path / "log").read_text() == "kept\n"
