"""`make generate` replaces the generated regions of a file and nothing else."""

import pytest

from codegen.regions import with_regions

TEXT = "class A:\n    # BEGIN GENERATED fields: from B.\n    old = 1\n    # END GENERATED\n    kept = 2\n"


def test_a_region_is_replaced_and_indented():
    assert with_regions(TEXT, {"fields": "new = 3\n"}, "a.py") == TEXT.replace("old = 1", "new = 3")


@pytest.mark.parametrize("lost", ["BEGIN GENERATED fields", "END GENERATED"])
def test_a_lost_comment_is_reported_instead_of_overwriting_other_text(lost):
    text = TEXT.replace(lost, "") + TEXT.replace("fields", "others")
    with pytest.raises(ValueError, match=r"a\.py lacks the comments"):
        with_regions(text, {"fields": ""}, "a.py")
