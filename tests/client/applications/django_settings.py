"""The settings for `django_shop`."""

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["127.0.0.1"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
ROOT_URLCONF = "django_shop"
WSGI_APPLICATION = "django_shop.application"
