"""The templates of keys and tags in a policy, such as "product:{product.id}"."""

import re
from functools import reduce
from typing import Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from cacheservice.client.keys.message_fields import fields_on, is_scalar, spell_field
from cacheservice.client.keys.spelling import KeyLayout, bounded_tag, spell
from cacheservice.client.keys.templates import DIGEST, TemplatePattern

_PART: Final = re.compile(r"\{\{|\}\}|\{[^{}]*\}|[{}]|[^{}]+")


class Template:
    """A template over the fields of a request. Raises ValueError, saying what to change, for a bad one."""

    def __init__(self, text: str, request: Descriptor) -> None:
        self.text = text
        self.literals = [""]
        self.paths: list[str] = []
        for part in _PART.findall(text):
            if part in ("{", "}"):
                raise ValueError(f"{text!r} has a single {part}: write {part * 2} for a brace")
            if part in ("{{", "}}"):
                self.literals[-1] += part[0]
            elif part[0] == "{":
                self.paths.append(part[1:-1])
                self.literals.append("")
            else:
                self.literals[-1] += part
        self.has_digest = DIGEST in self.paths
        self._fields = [[] if path == DIGEST else self._scalar(request, path) for path in self.paths]

    def _scalar(self, request: Descriptor, path: str) -> list[FieldDescriptor]:
        try:
            fields = fields_on(request, path)
        except ValueError as error:
            raise ValueError(f"{self.text!r} names an unknown field: {error}") from None
        if not is_scalar(fields):
            raise ValueError(
                f"{{{path}}} in {self.text!r} is a message, a list or a map: name a field with a single"
                " value, or put {*} into the key"
            )
        return fields


class KeyTemplate(Template):
    def __init__(self, text: str, request: Descriptor) -> None:
        super().__init__(text, request)
        self.namespace, colon, _ = self.literals[0].partition(":")
        if not (self.namespace and colon):
            raise ValueError(
                f'the key {text!r} must begin with a literal namespace and a colon, as in "product:{{id}}"'
            )
        self.layout = KeyLayout.of(self.literals)
        self.pattern = TemplatePattern(self.layout, self.paths)

    def render(self, request: Message, digest: str = "") -> str:
        """Returns the key, which may still be too long."""
        return self.layout.join([spell_field(request, each) if each else digest for each in self._fields])


class TagTemplate(Template):
    def __init__(self, text: str, request: Descriptor) -> None:
        super().__init__(text, request)
        if not self.literals[0]:
            raise ValueError(f'the tag {text!r} must begin with literal text, as in "product:{{id}}"')
        if self.has_digest:
            raise ValueError(f"the tag {text!r} has {{*}}, which only a key may have: name fields instead")

    def render(self, request: Message) -> str:
        """Returns the tag. A field that is not set has its default value, since tags may be shared."""
        tag = self.literals[0]
        for path, literal in zip(self.paths, self.literals[1:], strict=True):
            tag += spell(reduce(getattr, path.split("."), request)) + literal
        return bounded_tag(tag)
