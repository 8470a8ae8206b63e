"""The vectors of keys.json and responses.json, which ../write_vectors.py writes from the Python client."""

from math import inf, nan
from types import SimpleNamespace
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.client.keys.spelling import bounded_tag
from cacheservice.contrib.grpc import CachePolicy, InvalidationPolicy
from cacheservice.contrib.grpc.policies import CachedMethod, Policy, methods_of
from clients.conformance.responses import keys_pb2, legacy_pb2
from clients.conformance.responses.keys_pb2 import Mixed, Named, Nested, Scalars
from clients.conformance.responses.shapes import shape_vectors

Headers = list[tuple[str, str]]

TEXTS = ["teapot", "42", "", "None", "'a", "f(x)", "é(\n)", "a b(x)", "(x)", "a:b/c", "50%", "{a}", "世🙂"]
REALS = [0.0, -0.0, 1.0, -1.5, 0.1, 1e-4, 1e-5, 1e15, 1e16, 2e23, 1.2345678e100, 5e-324, inf, -inf, nan]
UNKNOWN = bytes.fromhex("7801")
"""Field 15, which no request has."""
RIVALS = [
    ("a:{x}", "a:{x}:email", ["ada:email"], True),
    ("a:{x}", "a:{x}:email", ["ada:emails"], False),
    ("a:{x}", "a:{x}:email", ["a\n" * 600 + ":email"], True),
    ("a:{x}:email", "a:{x}", ["ada"], False),
    ("a:{x}", "a:email:{x}", ["email:ada"], True),
    ("a:{x}", "a:all", ["all"], True),
    ("a:{x}", "a:{y}", ["ada"], False),
    ("a:{x}", "a:{x}/{y}", ["b/c"], True),
    ("a:{x}", "a:{x}/{y}", ["b/c/d"], False),
    ("a:{x}", "a:{x}.json", ["a-json"], False),
    ("a:{x}:{y}", "a:{x}:b:{y}", ["a:b", "c"], False),
    ("a:{x}:{y}", "a:{x}:email", ["ada", "email"], True),
    ("a:{x}:b", "a:c:{x}", ["c"], True),
    ("{x}:{y}", "user:{x}", ["user", "ada"], True),
    ("a:{x}:bc", "a:世:{x}", ["世"], True),
]
"""A template, another one, values for the first, and whether they spell a key that belongs to the other."""


def key_vectors() -> dict[str, list[Any]]:
    """Returns how `cached` spells annotated arguments."""
    singles: list[Any] = [*TEXTS, *REALS, 0, -7, 2**64 - 1, True, False, b"", b"\0\xff", None]
    cases: list[tuple[str, list[Any]]] = [("a:{x}", [value]) for value in singles]
    templates = "a:{x}:{y}", "a:{x}/{y}.json", "a:{x}{y}", "a:{x}to{y}", "a:{{{x}}}:{y}", "a:{x}%é→{y}"
    cases += [(template, ["b:c/d}→", "e.f:%"]) for template in templates]
    cases += [("a:{x}-{y}", [-1, 1e-5]), ("a:{x}.{y}", [1.5, ""])]
    cases += [("a:{x}", [text]) for text in ("b" * 1_018, "b" * 1_019, "é" * 600)]
    rivals = [_rival(f"r{number}", *each) for number, each in enumerate(RIVALS)]
    return {"keys": [_key(*case) for case in cases], "rivals": rivals}


def _rival(prefix: str, template: str, other: str, values: list[str], is_taken: bool) -> dict[str, Any]:
    """The prefix keeps the vectors apart, because a process remembers the templates of all."""
    template, other = prefix + template, prefix + other
    key = _key(template, values)["key"]
    return {"template": template, "other": other, "values": values, "key": key, "is_taken": is_taken}


def _key(template: str, values: list[Any]) -> dict[str, Any]:
    def function(x: Any, y: Any = None) -> None: ...

    function.__annotations__ = dict(zip("xy", map(type, values), strict=False))
    keys = CallKeys(function, template, [template], ["y"])
    call = keys.call(values, {})
    typed = [{type(each).__name__: each.hex() if type(each) is bytes else str(each)} for each in values]
    return {"template": template, "values": typed, "key": call.key, "tag": bounded_tag(keys.tags(call)[0])}


def public(key: str, *ignore: str, **fields: Any) -> CachePolicy:
    return CachePolicy(key=key, ignore=ignore, public=True, **fields)


def _awkward() -> list[Message | bytes]:
    """Returns requests that all differ."""
    struct, packed = Mixed(), Mixed()
    struct.fields.update({"b": {"y": 1, "x": [None, {"d": True, "c": ""}]}, "a": 2, "ab": 3})
    packed.any.Pack(Named(id="1"))
    return [
        *(Mixed(), Mixed(word=""), Mixed(count=0), Mixed(word="a", text="b"), Mixed(word="ab")),
        *(Mixed(names={"": ""}), Mixed(names={"a": "b"}), Mixed(names={"ab": ""})),
        Mixed(names=dict.fromkeys(["ab", "a", "", "b", "\U0001f642", "\uff5e", "c" * 200], "v")),
        Mixed(signed={0: Named(), -1: Named(id="a"), 1: Named(locale="b"), 300: Named()}),
        Mixed(unsigned={2**63: True, 1: False, 128: True, 255: False}, flags={True: 1.5, False: 0}),
        *(
            Mixed(items=[{"id": "a"}, {"id": "b"}]),
            Mixed(items=[{"id": "b"}, {"id": "a"}]),
            Mixed(items=[{}]),
        ),
        *(Mixed(numbers=[1, -2]), Mixed(numbers=[-2, 1]), Mixed(real=-0.0), Mixed(real=nan), struct, packed),
        UNKNOWN,
        bytes.fromhex("8001027801"),  # The unknown fields 16 and 15.
        b"\x42\x02" + UNKNOWN,  # Within an item.
        bytes.fromhex("7b100208017c"),  # An unknown group.
        bytes.fromhex("530a01ff54"),  # One with the number of a message field.
    ]


def _legacy() -> list[Message | bytes]:
    grouped, extended = legacy_pb2.Legacy(), legacy_pb2.Legacy(id=1, numbers=[2, 1])
    grouped.part.note = "a"
    grouped.part.counts.update({"b": 1, "a": 0, "ab": 2})
    extensions: Any = extended.Extensions
    extensions[legacy_pb2.remark] = "b"
    return [legacy_pb2.Legacy(), legacy_pb2.Legacy(id=7), grouped, extended]


def response_vectors() -> dict[str, list[Any]]:
    named = [Named(id=text, locale="en") for text in (*TEXTS, "a\0b", "b" * 200, "é" * 600)]
    scalars = [
        Scalars(),
        Scalars(number=-(2**63), unsigned=2**64 - 1, small=2**32 - 1, flag=True, data=b"\0\xff", page=0),
        Scalars(plan=Scalars.PLAN_PRO, real=1e16, single=0.1, page=3),
        bytes.fromhex("3009"),  # A value that the enum lacks.
    ]
    nested: list[Message | bytes] = [
        *(Nested(), Nested(product={}), Nested(header={}), Nested(header={"tenant": ""})),
        Nested(header={"trace_id": "t", "tenant": "a"}, product={"id": "1", "locale": "en"}),
        *(UNKNOWN, b"\x0a\x02" + UNKNOWN, b"\x12\x02" + UNKNOWN),
    ]
    users: list[Headers] = [
        [("authorization", "ann"), ("x-tenant", "a")],
        [("x-tenant", "a"), ("other", "b"), ("authorization", "ann")],
        [("authorization", "a"), ("x-tenant", "ann")],
        [("authorization", "ann"), ("authorization", "bob"), ("x-tenant", "a")],
        [("authorization", "ann,bob"), ("x-tenant", "a")],
        [("authorization", "ann")],
        [("authorization", ""), ("x-tenant", "a")],
    ]
    every = ":".join(f"{{{field.name}}}" for field in Scalars.DESCRIPTOR.fields)
    ids = [Named(id=text) for text in ("1", "1:reviews", "all", "a" * 64)]
    rivals = [("a:{id}", other) for other in ("a:{id}:reviews", "a:all", "a:{*}", "b:{id}:reviews")]
    rivals += [("a:{id}:reviews", "a:{id}"), ("a:{*}", "a:{*}"), ("a:{id}:b", "a:1:{id}")]
    paths = "a:{header.tenant}:{product.id}"
    stories = [
        _story({"Name": public("a:{id}:{locale}", tags=["a:{id}", "all"])}, named),
        _story({"Name": InvalidationPolicy(keys=["a:{id}:{locale}", "b:{id}"], tags=["a:{id}"])}, named),
        _story({"Scalar": public(f"a:{every}", tags=[f"a:{every}"])}, scalars),
        _story({"Nest": public(paths, "header.trace_id", "product.locale", tags=[paths])}, nested),
        _story({"Nest": public("a:{product.id}:{product.locale}", "header")}, nested),
        _story({"Nest": public("a:{product.id}:{*}", "header.trace_id")}, nested),
        *(
            _story({"Scalar": public("a:{*}", bypass=[each])}, scalars)
            for each in ("plan=PLAN_PRO", "plan=PLAN_FREE", "plan", "flag", "data", "page")
        ),
        _story({"Nest": public("a:{*}", bypass=["header.tenant"])}, nested),
        _story({"Nest": public("a:{*}", bypass=["product"])}, nested),
        _story({"Mix": public("a:{*}", bypass=["items", "names", "word"])}, _awkward()),
        _story({"Mix": public("a:{*}")}, _awkward()),
        _story({"Mix": public("a:{*}", "items.id", "names", "word")}, _awkward()),
        _story({"Old": public("a:{*}")}, _legacy()),
        _story({"Old": public("a:{*}", "part.note")}, _legacy()),
        _story({"Old": public("a:{id}", "part", "numbers", tags=["a:{id}"])}, _legacy()),
        _story({"Name": CachePolicy(key="a:{*}", vary=["X-Tenant", "authorization"])}, named[:1], users),
        *(
            _story(
                {
                    "Name": public(f"{number}{own}", "id", "locale"),
                    "OtherName": public(f"{number}{other}", "id", "locale"),
                },
                ids,
            )
            for number, (own, other) in enumerate(rivals)  # A process remembers the templates of all stories.
        ),
    ]
    refused = [{"policies": _described(policies), "mentions": words} for policies, words in refusals()]
    return {"stories": stories, "refused": refused, "shapes": shape_vectors()}


def methods(policies: dict[str, Policy]) -> dict[str, Any]:
    return methods_of([keys_pb2], {f"conformance.Keys.{name}": policy for name, policy in policies.items()})


def _described(policies: dict[str, Policy]) -> list[dict[str, Any]]:
    return [
        {"method": name, "cache" if isinstance(policy, CachePolicy) else "invalidate": MessageToDict(policy)}
        for name, policy in policies.items()
    ]


def _story(policies: dict[str, Policy], requests: list[Any], users: list[Headers] | None = None) -> Any:
    """Calls the first of the methods with each request, for each of the users."""
    method, calls = methods(policies)[f"/conformance.Keys/{next(iter(policies))}"], []
    for given in requests:
        data = given if isinstance(given, bytes) else given.SerializeToString(deterministic=True)
        request = method.descriptor.input_type._concrete_class.FromString(data)
        for headers in users or [[]]:
            if isinstance(method, CachedMethod):
                context = SimpleNamespace(invocation_metadata=headers.copy)
                key, tags = method.key(request, headers, context), list(method.tags(request))
                key = key if isinstance(key, str) else None
                keys = [] if key is None else [key]
            else:
                keys, tags = method.invalidation(request)
            calls.append({"request": data.hex(), "headers": headers, "keys": keys, "tags": tags})
    return {"policies": _described(policies), "calls": calls}


def refusals() -> list[tuple[dict[str, Policy], list[str]]]:
    """Returns policies that stop the start, each with what the message must mention."""
    of_name: list[tuple[Policy, str]] = [
        (CachePolicy(key="a:{*}"), "public"),
        (public("a:{*}", vary=["authorization"]), "vary"),
        (CachePolicy(key="a:{id}:{locale}", vary=["authorization"]), "{*}"),
        (CachePolicy(key="a:{*}", vary=["a, b"]), "a, b"),
        (public("a:{id}"), "locale"),
        *((public("a:{*}", bypass=[each]), "bypass") for each in ("", "fresh", "id=1", "id.part")),
        *(
            (public(key, "id", "locale"), "namespace")
            for key in ("", "a", ":{id}", "{id}:a", "a{id}:b", "{*}")
        ),
        *((public(key), "name") for key in ("a:{name}:{*}", "a:{id.name}:{*}")),
        *((public(key), key) for key in ("a:{}:{*}", "a:{*}{", "a:{*}:}", "a:{id:text}{*}")),
        (public("a:{*}", "name"), "name"),
        *((public("a:{*}", tags=[tag]), "tag") for tag in ("", "{id}", "a:{*}")),
        (public("a:{*}", tags=["a"] * 17), "16"),
        *((public("a:{*}", ttl_seconds=seconds), "ttl_seconds") for seconds in (-1, 1e-4, 1e9, nan)),
        (public("a:{*}", stale_if_error_seconds=-1), "stale_if_error_seconds"),
        (InvalidationPolicy(), "keys"),
        (InvalidationPolicy(keys=["a:{*}"]), "tags"),
        (InvalidationPolicy(keys=["{id}"]), "namespace"),
        (InvalidationPolicy(tags=["a:{name}"]), "name"),
    ]
    others: list[tuple[dict[str, Policy], str]] = [
        ({"Watch": public("a:{*}")}, "stream"),
        ({"Watch": InvalidationPolicy(tags=["a"])}, "stream"),
        ({"Missing": public("a:{*}")}, "Missing"),
        ({"Nest": public("a:{product.id}", "header")}, "product.locale"),
        ({"Nest": public("a:{product.id}:{product.locale}", "header.trace_id")}, "header.tenant"),
        ({"Nest": public("a:{product}:{*}")}, "product"),
        ({"Mix": public("a:{numbers}:{*}")}, "numbers"),
        ({"Mix": public("a:{names}:{*}")}, "names"),
        ({"Mix": public("a:{items.id}:{*}")}, "items.id"),
        ({"Mix": public("a:{*}", "names.key")}, "names"),
        ({"Old": public("a:{id}", "part.note", "numbers")}, "part.counts"),
        ({"Name": public("a:{id}", "locale"), "OtherName": public("a:{locale}", "id")}, "OtherName"),
        ({"Name": public("a:{id}{locale}"), "OtherName": public("a:{id}:{locale}")}, "OtherName"),
    ]
    mistakes = [*(({"Name": policy}, word) for policy, word in of_name), *others]
    return [(policies, [f"conformance.Keys.{next(iter(policies))}", word]) for policies, word in mistakes]
