"""A Django application that queries its database under a lock."""

import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path

import redlockd
from journal import OPTIONS, critical_section

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)

# uWSGI runs this in its master process, and then forks the workers from C.
with redlockd.lock("migrations", **OPTIONS):
    application = get_wsgi_application()


def work(request: HttpRequest) -> HttpResponse:
    """Works for the requested time. Django refuses the query if it finds a running asyncio loop."""
    with redlockd.lock("django", **OPTIONS) as lease, critical_section(lease), connection.cursor() as cursor:
        cursor.execute("select 1")
        time.sleep(float(request.GET["seconds"]))
    return HttpResponse()


urlpatterns = [path("work", work), path("ready", lambda request: HttpResponse())]
