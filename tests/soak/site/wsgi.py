"""Creates an empty site. gunicorn runs this once, before it forks its workers."""

import os

from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connections


def create_site():
    from wagtail.models import Locale, Page, Site

    call_command("migrate", run_syncdb=True, verbosity=0)
    Locale.objects.create(language_code="en")
    home = Page.add_root(title="Root", slug="root").add_child(title="Home", slug="home")
    Site.objects.create(hostname="localhost", root_page=home, is_default_site=True)
    connections.close_all()


os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
application = get_wsgi_application()
create_site()
