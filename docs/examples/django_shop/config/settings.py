import os

DEBUG = os.environ.get("DEBUG", "1") == "1"
SECRET_KEY = "only for this example"
ROOT_URLCONF = "shop.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

if "PGDATABASE" in os.environ:  # libpq reads PGHOST, PGUSER and the like
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": 600}}
else:
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}}

INSTALLED_APPS = ["shop", "wheelsched.django"]
WHEELSCHED = {"SLOTS": 4}  # optional

TASKS = {"default": {"BACKEND": "wheelsched.django.Backend", "QUEUES": ["default"]}}
