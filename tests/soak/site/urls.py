"""Wagtail's pages, and views that publish a page, keep a basket in the session, and queue a job."""

from django.conf import settings
from django.http import HttpResponse
from django.urls import include, path
from tasks import app, ship
from wagtail.models import Page, Site
from wagtailcache.cache import clear_cache


def publish(request, slug, title):
    page = Page.objects.filter(slug=slug).first()
    if page is None:
        page = Site.find_for_request(request).root_page.add_child(title=title, slug=slug)
    page.title = title
    page.save_revision().publish()
    clear_cache()
    return HttpResponse()


def basket(request, item=None):
    """Responds with the item in the session's basket, and replaces it. A missing session is a 410."""
    key, before = request.COOKIES.get(settings.SESSION_COOKIE_NAME), request.session.get("basket")
    if key and before is None:
        # Django takes a failed read for a missing session.
        return HttpResponse(status=503 if request.session.exists(key) else 410)
    if item is not None:
        request.session["basket"] = item
    return HttpResponse(str(before))


def log_out(request):
    request.session.flush()
    return HttpResponse()


def order(_request, queue, number):
    ship.apply_async([number], queue=queue)
    return HttpResponse()


def control(_request, command, queue):
    """Sends the worker a command such as `add_consumer`, by pub/sub. Without a reply, it is a 504."""
    replies = getattr(app.control, command)(queue, reply=True, limit=1, timeout=5)
    return HttpResponse(status=200 if replies else 504)


urlpatterns = [
    path("publish/<slug>/<title>", publish),
    path("basket", basket),
    path("basket/<int:item>", basket),
    path("log-out", log_out),
    path("order/<queue>/<int:number>", order),
    path("control/<command>/<queue>", control),
    path("", include("wagtail.urls")),
]
