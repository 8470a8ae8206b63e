"""Tables: the entries under a prefix as typed rows."""

import logging
import reprlib
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import chain, compress, count, repeat
from typing import Any, Literal, TypedDict, get_args

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from cacheservice.client.export import Partition
from cacheservice.client.sql.columns import TEXT, Inference, arrow_type, to_array
from cacheservice.client.sql.decoding import (
    Format,
    Misfit,
    each,
    fields,
    in_slices,
    is_object,
    sample,
    unwrap,
    whole,
)
from cacheservice.client.sql.source import METADATA, Connect, Reading, Report
from cacheservice.client.values.arguments import checked_text
from cacheservice.errors import InvalidArgument
from cacheservice.keys import unescape
from cacheservice.util.patterns import prefix_warning

_log = logging.getLogger(__name__)

Kind = Literal["value", "hash", "list", "set", "sorted_set", "entries"]
OnMisfit = Literal["error", "null"]
Columns = Mapping[str, str] | str

MAX_INFERRED_COLUMNS = 1_000
_ELEMENTS_PER_BATCH = 65_536
_KEY = {"key": pa.string()}
_FIXED = {
    "entries": METADATA,
    "list": _KEY | {"position": pa.int64()},
    "sorted_set": _KEY | {"score": pa.float64()},
}
"""The columns that need no decoding, for the kinds that have more than the key."""
_CONTENT = {
    "value": "value",
    "hash": "elements",
    "list": "elements",
    "set": "members",
    "sorted_set": "members",
}
"""The exported column that has what is decoded."""
_BY_ELEMENT = ("list", "set", "sorted_set")


class TableOptions(TypedDict, total=False):
    """The keyword arguments of `cache.table`, which are attributes of Table."""

    columns: Columns | None
    kind: Kind
    format: Format | None
    on_misfit: OnMisfit
    partial: bool


@dataclass(eq=False)
class Table:
    """The entries under a prefix as rows; see `Client.table`. Each read fetches them anew, and blocks.

    It holds no connection. A pickled table has the nodes' addresses and the paths of TLS files, no secrets.

    Stale and negative entries are left out. Besides `key`, a "value" or a "hash" has a column for each field,
    and `value` for values that are not objects. A "list" has a row for each element, with its `position`. A
    "set" has one for each `member`, and a "sorted_set" also its `score`. `format` is "json", "msgpack" or
    "text".

    The types of `columns` are BOOLEAN, VARCHAR, BLOB, INTEGER, BIGINT, UBIGINT, DOUBLE, DATE, TIMESTAMP,
    TIMESTAMPTZ, arrays such as `VARCHAR[]`, DECIMAL(P,S) and JSON. TEXT is a VARCHAR that also takes other
    values, as JSON writes them. A missing field is NULL. Inferring the types takes a second pass: nested
    fields become JSON, and numbers among other values make a field TEXT.

    Each collection is of one instant. The process holds all of a large one before its first row, up to 2 GiB.
    """

    _connect: Connect = field(repr=False)
    _codec_format: Format | None = field(repr=False)
    prefix: str
    _: KW_ONLY
    columns: Columns | None = None
    """SQL types by field name, or one type for the whole value. If None, the first use infers them."""
    kind: Kind = "value"
    """The kind of the entries. With "entries", the table has the metadata of all kinds."""
    format: Format | None = None
    """How values are encoded. By default, as the client's codec does it."""
    on_misfit: OnMisfit = "error"
    """Whether a value that does not fit raises UndecodableValue, or becomes NULL and is counted."""
    partial: bool = False
    """Whether to go on if a part of the cluster cannot be read, instead of raising Unavailable."""
    partition: Partition = field(default_factory=Partition)
    _other_values: str | None = field(default=None, repr=False)
    """The inferred column for the values that are not objects, in a table that also has objects."""
    report: Report = field(default_factory=Report, init=False, repr=False)
    """The report of the latest `read` or Arrow stream. That of a query is in its result."""

    def __post_init__(self) -> None:
        checked_text("prefix", self.prefix)
        if self.partition == Partition() and (warning := prefix_warning(self.prefix)):
            _log.warning("the table of %s", warning)
        for name, value, choices in (
            ("kind", self.kind, get_args(Kind)),
            ("format", self._format, get_args(Format)),
            ("on_misfit", self.on_misfit, get_args(OnMisfit)),
        ):
            if value not in choices:
                raise InvalidArgument.of(name, " or ".join(choices), repr(value))
        if not isinstance(self.columns, Mapping | str | None):
            raise InvalidArgument.of("columns", "a type, or types by field name", repr(self.columns))
        is_single = isinstance(self.columns, str)
        if self.kind == "entries":
            if self.columns:
                raise InvalidArgument.of("columns", "left out for the kind entries", repr(self.columns))
            self.columns = {}
        elif self.kind == "hash" and is_single:
            raise InvalidArgument.of("columns", "types by field name for hashes", repr(self.columns))
        elif self.kind != "hash" and self._format == "text" and self.columns and not is_single:
            raise InvalidArgument.of("format", "json or msgpack for values with fields", "text")
        for kind in self._types.values():
            arrow_type(kind)

    @property
    def schema(self) -> pa.Schema:
        """The Arrow schema. Without `columns`, the first use reads the whole table."""
        self.infer(Reading())
        decoded = {column: arrow_type(self._types[name]) for column, name in self._fields.items()}
        return pa.schema(self._fixed | decoded)

    def read(self, columns: Sequence[str] | None = None) -> pa.Table:
        """Returns all rows as a pyarrow.Table, with the named columns or all of them."""
        return self.reader(columns).read_all()

    def reader(
        self, columns: Sequence[str] | None = None, reading: Reading | None = None
    ) -> pa.RecordBatchReader:
        """Returns the rows as a stream of batches, which can be read once. Dropping it ends the export."""
        schema = self.schema
        if columns is not None:
            if not columns or not set(columns) <= set(schema.names):
                raise InvalidArgument.of("columns", f"some of {schema.names}", repr(columns))
            schema = pa.schema(map(schema.field, columns))
        if reading is None:
            reading = Reading()
            self.report = reading.report
        return pa.RecordBatchReader.from_batches(schema, self._batches(schema, reading))

    def partitions(self, count: int) -> list[Table]:
        """Splits the table by the keys' hashes into `count` tables of the same schema.

        A process that reads one needs the TLS and token files at the same paths.
        """
        if self.partition != Partition():
            raise ValueError("a partition cannot be split again")
        parts = Partition.split(count)
        self.infer(Reading())
        return [replace(self, partition=part) for part in parts]

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.reader().__arrow_c_stream__(requested_schema)

    # Columns

    @property
    def _format(self) -> Format:
        if _CONTENT.get(self.kind) == "members":  # Codecs do not apply to members.
            return self.format or "text"
        return self.format or self._codec_format or ("json" if self.kind == "value" else "text")

    @property
    def _fixed(self) -> dict[str, pa.DataType]:
        return _FIXED.get(self.kind, _KEY)

    @property
    def _types(self) -> Mapping[str, str]:
        if isinstance(self.columns, str):
            return {"member" if _CONTENT[self.kind] == "members" else "value": self.columns}
        return self.columns or {}

    @property
    def _fields(self) -> dict[str, str]:
        """Field names by column name. SQL ignores case, so a name that is not unique gets underscores.

        Neither `ID` nor `id` keeps its name: a query for one of them would silently read the other.
        """
        reserved = Counter(map(str.lower, self._types))
        taken = {"", *self._fixed, *(name for name, uses in reserved.items() if uses > 1)}
        names = {}
        for name in self._types:
            column = name.replace("\0", "_")
            while column.lower() in taken or (column != name and column.lower() in reserved):
                column += "_"
            taken.add(column.lower())
            names[column] = name
        return names

    def infer(self, reading: Reading) -> None:
        """Sets `columns` to types that hold the values of all rows, unless it is set."""
        if self.columns is not None:
            return
        if self._format == "text" and _CONTENT[self.kind] == "members":
            self.columns = "VARCHAR"
            return
        found: defaultdict[str | None, Inference] = defaultdict(Inference)
        with closing(self._export(reading, self._content)) as batches:
            for name, values in chain.from_iterable(map(self._samples, batches)):
                found[name].add(values)
                if len(found) - (None in found) > MAX_INFERRED_COLUMNS:
                    bound = f"declared for a table of more than {MAX_INFERRED_COLUMNS} fields"
                    raise InvalidArgument.of("columns", bound, f"none for {self.prefix!r}")
        types = {name: self._type(found[name]) for name in sorted(name for name in found if name is not None)}
        if self.kind == "hash" or (None not in found and self._format != "text"):
            self.columns = types
        elif types:
            found[None].discard_objects()
            if not found[None].is_empty:
                self._other_values = "value"
                while self._other_values in map(str.lower, types):
                    self._other_values += "_"
                types[self._other_values] = found[None].name
            self.columns = types
        elif (
            found[None].has_undecodable and self._format == "json" and not (self.format or self._codec_format)
        ):
            self.format = "text"  # JSON was only a guess.
            self.infer(reading)
        else:
            self.columns = self._type(found[None])

    def _type(self, values: Inference) -> str:
        if self._format == "text":
            return "BLOB" if values.has_undecodable else "VARCHAR"
        return values.name

    def _samples(self, batch: pa.RecordBatch) -> Iterator[tuple[str | None, list[Any]]]:
        """Yields the decoded values of each field, and under None the whole values."""
        if self.kind == "hash":
            for name in batch["members"].values.unique().to_pylist():
                if (text := name.decode(errors="ignore")).encode() != name:
                    raise InvalidArgument.of("columns", "declared if a field's name is not UTF-8", repr(name))
                yield text, sample(self._encoded(_hash_field(batch, text), None, _ignore), self._format)
            return
        stored = batch[_CONTENT[self.kind]]
        encoded = self._encoded(stored if self.kind == "value" else stored.values, None, _ignore)
        values = sample(encoded, self._format)
        for row in compress(count(), map(msgspec.Raw.__instancecheck__, values)):
            if is_object(encoded[row], self._format):  # Its other fields may be sound.
                split = getattr(msgspec, self._format).Decoder(dict[str, msgspec.Raw]).decode
                [raws] = each(split, [encoded[row]], _ignore, {})
                values[row] = dict(
                    zip(raws, sample(list(map(bytes, raws.values())), self._format), strict=True)
                )
        yield None, values
        objects = list(filter(dict.__instancecheck__, values))
        for name in filter(str.__instancecheck__, set(chain.from_iterable(objects))):
            yield name, list(map(dict.get, objects, repeat(name)))

    # Rows

    @property
    def _content(self) -> list[str]:
        return ["members", "elements"] if self.kind == "hash" else [_CONTENT[self.kind]]

    def _export(self, reading: Reading, columns: Iterable[str]) -> Generator[pa.RecordBatch]:
        batches = reading.export(
            self._connect,
            self.prefix,
            list(dict.fromkeys(columns)),
            kinds=() if self.kind == "entries" else (self.kind,),
            partition=self.partition,
            partial=self.partial,
        )
        with closing(batches):
            for batch in batches:
                yield from in_slices(batch)

    def _batches(self, schema: pa.Schema, reading: Reading) -> Iterator[pa.RecordBatch]:
        wanted = {column: name for column, name in self._fields.items() if column in schema.names}
        exported = schema.names if self.kind == "entries" else ["key"]
        if self.kind == "sorted_set":
            exported.append("scores")
        if wanted or self.kind in ("list", "set"):
            exported += self._content
        try:
            with closing(self._export(reading, exported)) as batches:
                by_element = chain.from_iterable(map(_by_element, batches))
                for rows in by_element if self.kind in _BY_ELEMENT else batches:
                    decoded = self._decode(rows, wanted.values(), reading) if wanted else {}
                    arrays = [
                        decoded[wanted[name]] if name in wanted else rows[name] for name in schema.names
                    ]
                    yield pa.record_batch(arrays, schema=schema)
        except Exception as error:
            reading.error = reading.error or error
            raise

    def _decode(self, rows: pa.RecordBatch, names: Iterable[str], reading: Reading) -> dict[str, pa.Array]:
        def misfit(row: int, problem: str) -> None:
            reading.misfit(rows["key"][row].as_py(), problem, is_fatal=self.on_misfit == "error")

        def typed(name: str, values: list[Any]) -> pa.Array:
            problem = f"{name!r} must be {types[name]}, got "
            return to_array(values, types[name], lambda row: misfit(row, problem + _shown(values[row])))

        types = {name: self._types[name] for name in names}
        stored = rows[_CONTENT[self.kind]]
        if self.kind == "hash":
            found = {name: self._whole(_hash_field(rows, name), kind, misfit) for name, kind in types.items()}
        elif isinstance(self.columns, str):
            found = {name: self._whole(stored, kind, misfit) for name, kind in types.items()}
        else:
            found = self._split(self._encoded(stored, None, misfit), types, misfit)
        return {name: typed(name, values) for name, values in found.items()}

    def _split(self, values: list[Any], types: dict[str, str], misfit: Misfit) -> dict[str, list[Any]]:
        """Returns the fields of the objects, and the other values if they have a column."""
        form, column = self._format, self._other_values
        if column is None:
            return fields(values, form, types, misfit)
        objects = [value if is_object(value, form) else None for value in values]
        found = fields(objects, form, {name: types[name] for name in types if name != column}, misfit)
        if column in types:
            others = [None if taken else value for value, taken in zip(values, objects, strict=True)]
            found[column] = whole(others, form, types[column], misfit)
        return found

    def _whole(self, stored: pa.Array, type_name: str | None, misfit: Misfit) -> list[Any]:
        return whole(self._encoded(stored, type_name, misfit), self._format, type_name, misfit)

    def _encoded(self, stored: pa.Array, type_name: str | None, misfit: Misfit) -> list[bytes | None]:
        """Returns the bytes that the application or its codec wrote."""
        if _CONTENT[self.kind] != "members":
            values = unwrap(stored, self._format, misfit)
        elif self._format == "text" and arrow_type(type_name or "VARCHAR") in (pa.string(), TEXT):
            values = stored.to_pylist()  # Escaped like keys, so that the two can be joined.
        else:
            values = list(map(unescape, stored.to_pylist()))
        return values


def _hash_field(batch: pa.RecordBatch, name: str) -> pa.Array:
    members = batch["members"]
    maps = pa.MapArray.from_arrays(members.offsets, members.values, batch["elements"].values)
    return pc.map_lookup(maps, pa.scalar(name.encode()), "first")


def _by_element(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Turns a row per collection, of the key and lists, into a row per element."""
    parents = pc.list_parent_indices(batch[1])
    positions = pc.subtract(pa.arange(0, len(parents)), batch[1].offsets.take(parents))
    flat = {"score" if name == "scores" else name: batch[name].values for name in batch.schema.names[1:]}
    for start in range(0, len(parents), _ELEMENTS_PER_BATCH):
        some = slice(start, start + _ELEMENTS_PER_BATCH)
        # Copies, so that each batch's buffers begin with its own rows.
        own = {name: pa.concat_arrays([values[some]]) for name, values in flat.items()}
        yield pa.record_batch({"key": batch["key"].take(parents[some]), "position": positions[some], **own})


def _shown(value: Any) -> str:
    return reprlib.repr(bytes(value).decode(errors="replace") if isinstance(value, msgspec.Raw) else value)


def _ignore(_row: int, _problem: str) -> None:
    pass
