"""What the tests of the manual's callback receivers share."""

import re

# Values of `SIGNING_SECRET` that no receiver can use. The placeholder is valid base64, so only its missing prefix gives it away.
BAD_SECRETS = {"missing": None, "empty": "", "prefix only": "whsec_", "not base64": "whsec_?", "placeholder": "changeme"}


def files_in_section(page, heading):
    """Return the code blocks of a page's section by the file names in their first lines."""
    section = page.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"^```\w+\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)
    assert blocks, f"{page.name} has no code under {heading}"
    return {re.match(r"(?://|#) (\S+)\n", block)[1]: block for block in blocks}
