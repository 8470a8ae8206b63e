"""Answers a refused load with status 503 in Django, and keeps it from the administrators' mail.

Django passes only the exceptions of views and templates to `process_exception`. Those of a middleware become
a response with status 500 before the next middleware sees them, so they are recognized by Django's signal.
Django also logs every status from 500 on as an error, which a filter prevents.

The logger `django.request` gets a warning instead of an error, so Django sends no mail to ADMINS.
"""

import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.signals import got_request_exception
from django.http import HttpRequest, HttpResponse, HttpResponseBase

from cacheservice.contrib.shared.refusals import retry_after

_request_log = logging.getLogger("django.request")

_ATTRIBUTE: Final = "_cacheservice_errors"


@dataclass
class _Errors:
    """What has gone wrong in one request, inside the middleware."""

    retry_after: int = 0
    has_other: bool = False
    """Whether there was an exception other than a refusal, which must not be hidden."""
    is_inside: bool = True

    def add(self, error: BaseException | None) -> None:
        seconds = retry_after(error)
        self.retry_after = max(self.retry_after, seconds)
        self.has_other |= not seconds

    @property
    def are_refusals(self) -> bool:
        return bool(self.retry_after) and not self.has_other


class OriginBusyMiddleware:
    """Answers OriginBusy and LoadFailed with status 503 and Retry-After, and logs a warning.

    Put it first in MIDDLEWARE: it covers views, templates, and the middleware that follows it.

    For a refusal in another middleware, Django still renders the error page and sends
    `got_request_exception`, which an error tracker may report.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self.get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)
        got_request_exception.connect(_record_exception)
        _request_log.addFilter(_is_no_refusal)

    def __call__(self, request: HttpRequest) -> Any:
        setattr(request, _ATTRIBUTE, errors := _Errors())
        if self._is_async:
            return self._call_async(request, errors)
        try:
            response = self.get_response(request)
        except Exception as error:  # The site's error page may read through the cache too.
            errors.add(error)
            if not errors.are_refusals:
                raise
            response = _unavailable(errors.retry_after)
        return _finish(request, errors, response)

    async def _call_async(self, request: HttpRequest, errors: _Errors) -> HttpResponseBase:
        try:
            response = await self.get_response(request)
        except Exception as error:
            errors.add(error)
            if not errors.are_refusals:
                raise
            response = _unavailable(errors.retry_after)
        return _finish(request, errors, response)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        if not (seconds := retry_after(error)):
            return None
        if (errors := getattr(request, _ATTRIBUTE, None)) is not None:
            errors.add(error)
        return _unavailable(seconds)


def _unavailable(seconds: int) -> HttpResponse:
    return HttpResponse("Service Unavailable", "text/plain", status=503, headers={"Retry-After": seconds})


def _finish(request: HttpRequest, errors: _Errors, response: HttpResponseBase) -> HttpResponseBase:
    errors.is_inside = False
    if errors.are_refusals and response.status_code in (500, 503):
        # The response stays, with the headers that other middleware has added.
        response.status_code, response["Retry-After"] = 503, errors.retry_after
        extra = {"status_code": 503, "request": request}
        _request_log.warning("Service Unavailable, a load was refused: %r", request.path, extra=extra)
    return response


def _record_exception(request: HttpRequest | None = None, **_: Any) -> None:
    if (errors := getattr(request, _ATTRIBUTE, None)) is not None and errors.is_inside:
        errors.add(sys.exception())


def _is_no_refusal(record: logging.LogRecord) -> bool:
    """False for the errors that Django logs for a refusal: its exception, and the final status."""
    errors = getattr(getattr(record, "request", None), _ATTRIBUTE, None)
    if errors is None or not errors.are_refusals or record.levelno < logging.ERROR:
        return True
    if record.exc_info:
        return not (errors.is_inside and retry_after(record.exc_info[1]))
    return getattr(record, "status_code", None) != 503
