"""Acts as an editor of a Wagtail site, through the admin's views: wagtail_editor.py ACTION TITLE...

This is the site's web process. It prints the id of each task that Wagtail enqueues. `check_wagtail.py` runs it in the site's folder.
"""

import io
import json
import os
import signal
import sys

import django

django.setup()

from django.contrib.auth.models import User  # noqa: E402
from django.core.files.uploadedfile import SimpleUploadedFile  # noqa: E402
from django.db import transaction  # noqa: E402
from django.db.models.signals import post_save  # noqa: E402
from django.test import Client  # noqa: E402
from django_tasks.signals import task_enqueued  # noqa: E402
from home.models import HomePage  # noqa: E402
from PIL import Image  # noqa: E402
from wagtail.images import get_image_model  # noqa: E402
from wagtail.models import Page, Site  # noqa: E402

browser = Client(raise_request_exception=False)


def post(path, fields, status=302):
    response = browser.post(path, fields)
    assert response.status_code == status, (path, response.status_code)


def publish(title, status=302):
    fields = {"title": title, "slug": title, "action-publish": "1"}
    post(f"/admin/pages/add/home/homepage/{Site.objects.get().root_page_id}/", fields, status)


def retitle(title):
    page = Page.objects.get(slug=title.replace("new", "old"))
    post(f"/admin/pages/{page.pk}/edit/", {"title": title, "slug": page.slug, "action-publish": "1"})


def upload(title):
    Image.new("RGB", (64, 64), "green").save(data := io.BytesIO(), "PNG")
    post("/admin/images/add/", {"title": title, "file": SimpleUploadedFile(f"{title}.png", data.getvalue())})


def publish_and_fail(title):
    """Fail in the transaction that saves the page, after Wagtail's own receivers have enqueued their tasks."""

    def fail(instance, **_):
        if instance.title == title:
            raise RuntimeError("the page is rolled back")

    post_save.connect(fail, sender=HomePage)
    publish(title, status=500)
    assert not Page.objects.filter(title=title).exists()


def publish_and_die(title):
    """Get killed as soon as the transaction that makes the page live has committed."""

    def die_on_commit(instance, **_):
        if instance.title == title and instance.live:
            assert transaction.get_connection().in_atomic_block
            transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))

    post_save.connect(die_on_commit, sender=HomePage)
    publish(title)


def search(word):
    """Print the titles of the live pages and the images that the search index has under `word`."""
    found = [*Page.objects.live().search(word), *get_image_model().objects.search(word)]
    print("found", json.dumps([word, [each.title for each in found]]))


def print_task(task_result, **_):
    print("enqueued", task_result.id, flush=True)


if __name__ == "__main__":
    task_enqueued.connect(print_task)
    browser.force_login(User.objects.get_or_create(username="editor", is_superuser=True)[0])
    for given in sys.argv[2:]:
        globals()[sys.argv[1]](given)
