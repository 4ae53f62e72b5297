"""Keys become the declared types of a model's fields. No node is needed."""

import dataclasses
import enum
import functools
import re
import socket
import sys
import threading
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeVar

import msgspec
import pydantic
import pytest
from pydantic_settings import BaseSettings
from typing_extensions import TypeAliasType

from raftreg.client import Entry, InvalidSettings
from raftreg.client.configuration.validation import ValidSettings

pytestmark = pytest.mark.quick


class Mode(enum.Enum):
    SAFE = "safe"
    FAST = "fast"


class Share(enum.Enum):
    HALF = 0.5
    ALL = 1.0


@pytest.fixture(params=["dataclass", "msgspec", "pydantic"])
def define(request):
    """Return a function that defines a model from (name, type) and (name, type, default)."""

    def define(*fields):
        if request.param == "dataclass":
            return dataclasses.make_dataclass("Model", fields, frozen=True)
        if request.param == "msgspec":
            return msgspec.defstruct("Model", fields, frozen=True)
        declared = {name: (hint, default[0] if default else ...) for name, hint, *default in fields}
        return pydantic.create_model("Model", **declared)

    return define


def entries(keys):
    return [
        Entry(f"app/{key}", value if isinstance(value, bytes) else value.encode(), 1)
        for key, value in keys.items()
    ]


def load(model, keys):
    settings = ValidSettings("app/", model)
    settings.update(entries(keys))
    settings.require_value()
    return settings


@pytest.mark.parametrize(
    ("hint", "stored", "expected"),
    [
        (bool, "false", False),
        (bool, "Off\r\n", False),
        (int, " 1_000\n", 1000),
        (int, "\ufeff007", 7),
        (float, ".5", 0.5),
        (str, "db1\r\n", "db1"),
        (str, " two\nlines\n", " two\nlines\n"),
        (str, "two\r\nlines\r\n", "two\r\nlines\r\n"),
        (pydantic.SecretStr, "a\nkey\n", pydantic.SecretStr("a\nkey\n")),
        (str, "[::1]", "[::1]"),
        (str, '{"a": 1}', '{"a": 1}'),
        (bytes, b"\xff\n", b"\xff\n"),
        (Mode, "fast\n", Mode.FAST),
        (Share, "0.5\n", Share.HALF),
        (list[Share], "[1, 0.5]", [Share.ALL, Share.HALF]),
        (Literal["a", "b"], "b", "b"),
        (Literal[1, 2], "2", 2),
        (Path, "/srv\n", Path("/srv")),
        (list[Path], '["/a"]', [Path("/a")]),
        (Decimal, "0.10", Decimal("0.10")),
        (date, "2024-02-29", date(2024, 2, 29)),
        (timedelta, "90", timedelta(seconds=90)),
        (IPv4Address, "127.0.0.1", IPv4Address("127.0.0.1")),
        (tuple[int, float], "[1, 1.9]", (1, 1.9)),
        (list[int | float], "[0.5, 1]", [0.5, 1]),
        (dict[int, str], '{"1": "a"}', {1: "a"}),
        (int | None, "null\n", None),
        (int | None, "", None),
        (Annotated[int | None, "a comment"], "", None),
        (str | None, " ", " "),
        (int | str, "1.0", "1.0"),
        (str | int, "01234", "01234"),
        (str | int | float, "01234\n", "01234"),
        (dict[str | int, str], '{"1": "a"}', {"1": "a"}),
        (NewType("SigningKey", bytes), "abcd", b"abcd"),
        (time, "03:00", time(3)),
        (datetime, "2024-02-29 03:00Z", datetime(2024, 2, 29, 3, tzinfo=UTC)),
        (bytes | str, "a", "a"),
        (bytes | None, b"\xff\n", b"\xff\n"),
        (list[bytes], '["abcd"]', [b"abcd"]),
        (list[int], '["007"]', [7]),
        (list[str | None], '["", "null", null]', ["", "null", None]),
        (list[str | int | bool], '["01234", "no", 7]', ["01234", "no", 7]),
        (dict[str, bool], '{"a": "on", "b": "no"}', {"a": True, "b": False}),
        (dict[str, object], '{"a": 1}', {"a": 1}),
        (dict[str, list[int] | set[int]], '{"a": [1]}', {"a": [1]}),
        (pydantic.SecretStr, "123\n", pydantic.SecretStr("123")),
    ],
)
def test_a_value_gets_the_declared_type(define, hint, stored, expected):
    value = load(define(("my_field", hint)), {"my-field": stored}).value.my_field
    assert expected == value
    assert type(expected) is type(value)


@pytest.mark.parametrize(
    ("hint", "stored"),
    [
        (list[int], "[0.5, 1.9]"),
        (int, "1.5"),
        (int, "yes"),
        (Mode, "slow"),
        (Share, "0.7"),
        (Share, "yes"),
        (str, "a".encode("utf-16")),
    ],
)
def test_a_value_of_another_type_is_rejected(define, hint, stored):
    settings = load(define(("one", hint, None)), {"one": stored})
    assert settings.value.one is None
    assert ["app/one"] == list(settings.rejected)


def test_all_missing_keys_are_named(define):
    model = define(("url", str), ("db", define(("host", str), ("port", int, 1))))
    with pytest.raises(InvalidSettings, match=r"required for app/url, app/db/host$"):
        load(model, {})


def test_a_deleted_required_key_keeps_its_value(define, caplog):
    settings = load(define(("url", str), ("size", int, 1)), {"url": "a"})
    assert settings.update(entries({"size": "2"}))
    assert not settings.update(entries({"size": "2"}))
    assert "a" == settings.value.url
    assert 2 == settings.value.size
    assert 1 == caplog.text.count("app/url does not fit")


def test_invalid_optional_values_do_not_prevent_the_start(define):
    model = define(("url", str), ("host", str), ("a", int, 1), ("b", int, 1), ("c", int, 1))
    settings = load(model, {"url": "u", "host": "h", "a": "x", "b": "x", "c": "3"})
    assert model(url="u", host="h", c=3) == settings.value


def test_a_folder_overrides_the_default_or_json_of_a_nested_model(define):
    database = define(("host", str), ("port", int, 1))
    model = define(("db", database, database(host="default")), ("replica", database | None, None))
    assert model(db=database(host="default", port=2)) == load(model, {"db/": "", "db/port": "2"}).value
    assert database(host="json", port=2) == load(model, {"db": '{"host": "json"}', "db/port": "2"}).value.db
    assert database(host="r") == load(model, {"replica/host": "r"}).value.replica


def test_aliases_and_validators_of_pydantic_apply():
    class Model(pydantic.BaseModel):
        size: int = pydantic.Field(0, alias="max-size")
        zones: list[str] = []

        @pydantic.field_validator("zones", mode="before")
        @classmethod
        def split(cls, text):
            return text.split(",")

    value = load(Model, {"max-size": "3", "zones": "a,b"}).value
    assert {"size": 3, "zones": ["a", "b"]} == value.model_dump()


class WithLaterType(pydantic.BaseModel):
    pool: "LaterType | None" = None


class LaterType(pydantic.BaseModel):
    size: int = 0


def test_a_nested_model_may_be_defined_below_its_parent():
    assert 1 == load(WithLaterType, {"pool/size": "1"}).value.pool.size
    assert 2 == load(WithLaterType, {"pool": '{"size": 2}'}).value.pool.size


def test_the_configuration_of_a_pydantic_model_applies():
    class Model(pydantic.BaseModel, regex_engine="python-re", validate_by_alias=False, validate_by_name=True):
        zone: str = pydantic.Field("", pattern="(?=a)ab", alias="Zone")

    assert "ab" == load(Model, {"zone": "ab"}).value.zone


def test_case_insensitive_settings_include_their_folders_and_keep_extra_names():
    class Model(BaseSettings, extra="allow"):
        pool: LaterType

    value = load(Model, {"POOL/SIZE": "1", "Other": "a"}).value
    assert {"pool": {"size": 1}, "Other": "a"} == value.model_dump()


def test_a_pydantic_dataclass_reads_null_like_other_dataclasses():
    @pydantic.dataclasses.dataclass
    class Model:
        proxy: str | None = "a"

    assert load(Model, {"proxy": "null"}).value.proxy is None


def test_a_dataclass_with_its_own_constructor_gets_its_types():
    @dataclass
    class Model:
        ports: tuple[int] = ()
        size: dataclasses.InitVar[int] = 0

        def __init__(self, size=0, **values):
            vars(self).update(values, size=size)

    assert {"ports": (1, 2), "size": 3} == vars(load(Model, {"ports": "[1, 2]", "size": "3"}).value)


def test_a_rejected_model_does_not_change_the_one_in_use():
    @dataclass
    class Model:
        hosts: list[str]
        size: int = 1

        def __post_init__(self):
            self.hosts.append("localhost")
            self.share = 1 / self.size

    assert ["a", "localhost"] == load(Model, {"hosts": '["a"]', "size": "0"}).value.hosts


def test_an_unsupported_nested_model_with_a_default_does_not_prevent_the_start(define):
    @dataclass
    class Filter:
        pattern: re.Pattern

    assert 2 == load(define(("size", int), ("filter", Filter | None, None)), {"size": "2"}).value.size


def test_a_named_tuple_gets_its_types():
    class Model(NamedTuple):
        debug: bool = True

    assert Model(debug=False) == load(Model, {"debug": "false"}).value


def test_any_exception_of_the_model_rejects_the_value():
    @dataclass
    class Pool:
        size: int = 1

        def __post_init__(self):
            self.share = 1 / self.size

    assert {"app/size": "division by zero"} == load(Pool, {"size": "0"}).rejected


@pytest.mark.parametrize("keys", [{"db/password": "hun\\ter2\n"}, {"db": '{"password": "hun\\\\ter2"}'}])
def test_a_secret_that_a_validator_quotes_is_masked(keys, caplog):
    class Database(pydantic.BaseModel):
        password: pydantic.SecretStr = pydantic.SecretStr("")

        @pydantic.field_validator("password")
        @classmethod
        def reject(cls, password):
            raise ValueError(f"{password.get_secret_value()!r} is weak")

    class Model(pydantic.BaseModel):
        db: Database

    load(Model, keys)
    assert "'***' is weak" in caplog.text
    assert "ter2" not in caplog.text


class NoConstructor:
    size: int = 1


@dataclass
class Unresolved:
    size: "Nowhere" = 1  # noqa: F821


@dataclass
class Sockets:
    sockets: list[socket.socket]


@pytest.mark.parametrize("model", [dict, int, "Limits", Sockets([]), NoConstructor, Unresolved, Sockets])
def test_an_unsupported_model_is_rejected(model):
    with pytest.raises(TypeError, match="`model`"):
        ValidSettings("app/", model)


def test_an_unsupported_field_with_a_default_is_an_error_only_if_it_has_a_key():
    @dataclass
    class Model:
        sockets: list[socket.socket] = field(default_factory=list)

    assert Model() == load(Model, {}).value
    with pytest.raises(InvalidSettings, match="`sockets` has the type"):
        load(Model, {"sockets": "[]"})


@pytest.mark.parametrize("as_dictionary", [False, True])
@pytest.mark.parametrize("variable", [None, "production"])
def test_a_key_in_a_folder_changes_only_its_own_field(monkeypatch, variable, as_dictionary):
    class Database(pydantic.BaseModel):
        host: str = "localhost"
        port: int = 1

    class Settings(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
        db: Database = {"host": "development"} if as_dictionary else Database(host="development")

    if variable:
        monkeypatch.setenv("SHOP_DB__HOST", variable)
    assert Database(host=variable or "development", port=2) == load(Settings, {"db/port": "2"}).value.db


@pytest.mark.parametrize("is_required", [False, True])
def test_a_default_two_folders_deep_does_not_override_the_environment(monkeypatch, is_required):
    class Database(pydantic.BaseModel):
        host: str = "localhost"
        port: int = 1

    class Storage(pydantic.BaseModel):
        db: Database = Database(host="development")

    class Settings(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
        storage: Storage = ... if is_required else Storage()

    monkeypatch.setenv("SHOP_STORAGE__DB__HOST", "production")
    assert Database(host="production", port=2) == load(Settings, {"storage/db/port": "2"}).value.storage.db


def test_a_validator_may_need_both_a_variable_and_a_key(monkeypatch):
    class Database(pydantic.BaseModel):
        host: str
        password: str = ""

        @pydantic.model_validator(mode="after")
        def require_password(self):
            assert self.password or self.host == "development"
            return self

    class Settings(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
        db: Database = Database(host="development")

    monkeypatch.setenv("SHOP_DB__HOST", "production")
    assert "production" == load(Settings, {"db/password": "secret"}).value.db.host


def test_a_key_keeps_the_other_values_of_a_default_that_is_a_subclass():
    class Database(pydantic.BaseModel):
        host: str = "localhost"
        port: int = 1

    class Replica(Database):
        host: str = "replica"

    class Settings(pydantic.BaseModel):
        db: Database = Replica()

    assert {"host": "replica", "port": 2} == load(Settings, {"db/port": "2"}).value.db.model_dump()


@pytest.mark.parametrize(
    ("hint", "stored", "expected"), [(bytes, "abcd", b"abcd"), (bytes, "a\n", b"a\n"), (int | None, "", None)]
)
def test_a_type_alias_is_read_like_its_type(define, hint, stored, expected):
    model = define(("setting", TypeAliasType("Alias", hint)))
    assert expected == load(model, {"setting": stored}).value.setting


@pytest.mark.parametrize("is_alias", [False, True])
def test_an_alias_or_an_annotation_of_a_model_is_a_folder(define, is_alias):
    database = define(("host", str))
    hint = TypeAliasType("Alias", database) if is_alias else Annotated[database, "a comment"]
    assert database(host="db1") == load(define(("db", hint | None, None)), {"db/host": "db1"}).value.db


def test_an_alias_of_a_secret_is_masked():
    def reject(password):
        raise ValueError(f"{password.get_secret_value()} is too short")

    hint = TypeAliasType("Password", Annotated[pydantic.SecretStr, pydantic.AfterValidator(reject)])
    with pytest.raises(InvalidSettings, match=re.escape("*** is too short")):
        load(pydantic.create_model("Model", password=(hint, ...)), {"password": "hunter2"})


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the type statement")
def test_a_recursive_alias_does_not_affect_other_fields(define):
    names = {}
    exec("type Tree = list[Tree] | int", names)
    assert 2 == load(define(("limit", int), ("tree", names["Tree"], 0)), {"limit": "2"}).value.limit


@pytest.mark.parametrize("stored", [b"key\n", b"\xff"])
def test_secret_bytes_are_unchanged(define, stored):
    settings = load(define(("key", pydantic.SecretBytes)), {"key": stored})
    assert stored == settings.value.key.get_secret_value()


def test_a_key_keeps_the_extra_fields_of_a_default():
    class Options(pydantic.BaseModel, extra="allow"):
        port: int = 1

    class Settings(pydantic.BaseModel):
        db: Options = Options(sslmode="require")

    assert Options(port=2, sslmode="require") == load(Settings, {"db/port": "2"}).value.db


def test_a_new_type_of_bytes_keeps_its_final_line_break(define):
    model = define(("key", NewType("SigningKey", bytes)))
    assert b"abc\n" == load(model, {"key": "abc\n"}).value.key


def test_a_date_is_valid_for_a_datetime(define):
    settings = load(define(("launch", datetime)), {"launch": "2030-01-02"})
    assert "2030-01-02T00:00:00" == settings.value.launch.isoformat()


@pytest.mark.parametrize(
    ("hint", "stored", "expected"),
    [
        (str | None, "null", None),
        (int | None, "", None),
        (bytes | None, "abcd", b"abcd"),
        (time, "03:00", time(3)),
    ],
)
def test_a_description_does_not_change_how_a_field_is_read(hint, stored, expected):
    model = msgspec.defstruct("Model", [("setting", Annotated[hint, msgspec.Meta(description="A setting")])])
    assert expected == load(model, {"setting": stored}).value.setting


def test_a_folder_works_with_a_constructor_that_needs_a_key():
    class Database(pydantic.BaseModel):
        port: int = 1

    class Settings(BaseSettings, env_prefix="SHOP_"):
        region: str
        db: Database = Database()

        def __init__(self, region, **values):
            super().__init__(region=region.lower(), **values)

    assert 2 == load(Settings, {"region": "EU", "db/port": "2"}).value.db.port


@dataclass(frozen=True)
class DataclassServer:
    host: str = "localhost"
    port: int = 1
    url: str = ""

    def __post_init__(self):
        object.__setattr__(self, "url", self.url or f"{self.host}:{self.port}")


class PydanticServer(pydantic.BaseModel):
    host: str = "localhost"
    port: int = 1
    url: str = ""

    @pydantic.model_validator(mode="after")
    def derive_url(self):
        self.url = self.url or f"{self.host}:{self.port}"
        return self


@pytest.mark.parametrize("server", [DataclassServer, PydanticServer])
def test_a_value_is_derived_from_the_keys_if_the_model_is_its_own_default_factory(server):
    model = pydantic.create_model("Model", db=(server, pydantic.Field(default_factory=server)))
    assert "db1:1" == load(model, {"db/host": "db1"}).value.db.url


@pytest.mark.parametrize("server", [DataclassServer, PydanticServer])
def test_a_key_keeps_an_explicit_value_that_the_model_could_also_derive(server):
    model = with_default(server(url="localhost:1"))
    assert "localhost:1" == load(model, {"db/host": "db1"}).value.db.url


def test_invalid_keys_do_not_discard_a_valid_folder(define):
    database = define(("host", str), ("user", str))
    model = define(("db", database | None, None), ("limit", int, 1), ("burst", int, 1))
    settings = load(model, {"db/host": "db1", "db/user": "shop", "limit": "x", "burst": "x"})
    assert database(host="db1", user="shop") == settings.value.db
    assert {"app/limit", "app/burst"} == set(settings.rejected)


def with_default(default):
    """Return a model whose folder `db` has this default."""
    if isinstance(default, pydantic.BaseModel):
        return pydantic.create_model("Model", db=(type(default), default))
    return dataclasses.make_dataclass(
        "Model", [("db", type(default), field(default_factory=lambda: default))]
    )


@pytest.mark.parametrize("helper", [object(), threading.Lock(), [threading.Lock()], {"sink": object()}])
def test_a_default_may_have_a_value_that_cannot_be_copied(helper):
    @dataclass(frozen=True)
    class Server(DataclassServer):
        helper: Any = None

    server = load(with_default(Server(helper=helper)), {"db/host": "db1"}).value.db
    assert "db1" == server.host
    assert helper == server.helper


def test_a_validator_does_not_write_a_key_into_the_default():
    class Database(pydantic.BaseModel):
        host: str = "db0"
        replica: PydanticServer

        @pydantic.model_validator(mode="after")
        def share_host(self):
            self.replica.host = self.host
            return self

    settings = load(with_default(Database(replica=PydanticServer())), {"db/host": "db1"})
    settings.update([])
    assert "db0" == settings.value.db.replica.host


def test_a_validator_does_not_write_a_key_into_a_list_deep_inside_the_default(define):
    certificate = define(("names", list[str]))

    @dataclass
    class Database:
        host: str
        tls: certificate

        def __post_init__(self):
            self.tls.names.append(self.host)

    settings = load(with_default(Database("db0", certificate(names=[]))), {"db/host": "db1"})
    assert ["db0", "db1"] == settings.value.db.tls.names
    settings.update([])
    assert ["db0"] == settings.value.db.tls.names


Item = TypeVar("Item")


@dataclass
class Choice(Generic[Item]):
    current: Item
    others: list[Item]
    debug: bool = True


@pytest.mark.parametrize(("item", "text", "expected"), [(Mode, "fast", Mode.FAST), (str, "5", "5")])
def test_a_generic_model_gets_its_type_arguments(item, text, expected):
    settings = ValidSettings("", Choice[item])
    values = {"current": text, "others": f'["{text}"]', "debug": "false"}
    settings.update(Entry(key, value.encode(), 1) for key, value in values.items())
    assert Choice(expected, [expected], debug=False) == settings.value


def test_a_model_gets_the_type_arguments_of_its_base_class():
    @dataclass
    class Switch(Choice[bool]):
        pass

    settings = ValidSettings("", Switch)
    settings.update([Entry("current", b"false", 1), Entry("others", b"[]", 1)])
    assert settings.value.current is False


def test_a_model_and_its_base_class_may_share_a_type_variable():
    @dataclass(kw_only=True)
    class Labelled(Choice[bool], Generic[Item]):
        label: Item

    settings = ValidSettings("", Labelled[str])
    settings.update([Entry("current", b"false", 1), Entry("others", b"[]", 1), Entry("label", b"5", 1)])
    assert settings.value.current is False
    assert "5" == settings.value.label


def test_a_generic_pydantic_dataclass_is_rejected():
    @pydantic.dataclasses.dataclass
    class Flag(Generic[Item]):
        value: Item

    with pytest.raises(TypeError, match="Use a `BaseModel`"):
        ValidSettings("", Flag[bool])


@pytest.mark.parametrize(
    ("hint", "stored", "expected"),
    [
        (dict[str, str | bool | int], '{"size": 1, "debug": true}', {"size": 1, "debug": True}),
        (list[float | int], "[9007199254740993, 0.5]", [9007199254740993, 0.5]),
    ],
)
def test_a_json_item_keeps_its_type_if_the_union_has_it(hint, stored, expected):
    model = dataclasses.make_dataclass("Model", [("value", hint)])
    assert repr(expected) == repr(load(model, {"value": stored}).value.value)


def test_a_union_of_models_takes_the_first_that_has_all_keys(define):
    plain = define(("host", str))
    secure = define(("host", str), ("ca_file", str, ""))
    fields = [("one", plain | secure | None), ("many", list[plain | secure])]
    keys = {
        "one": '{"host": "a", "ca_file": "ca"}',
        "many": '[{"host": "b"}, {"host": "c", "ca_file": "ca"}]',
    }
    value = load(dataclasses.make_dataclass("Outer", fields), keys).value
    assert secure(host="a", ca_file="ca") == value.one
    assert [plain(host="b"), secure(host="c", ca_file="ca")] == value.many


@pytest.mark.parametrize(
    "wrap", [lambda model: functools.partial(model, region="eu"), lambda model: Annotated[model, "doc"]]
)
def test_a_wrapped_model_keeps_its_types(define, wrap):
    model = define(("debug", bool, True), ("region", str, "eu"))
    assert model(debug=False, region="eu") == load(wrap(model), {"debug": "false"}).value


def test_an_invalid_value_does_not_fall_back_to_a_model_without_its_keys(define):
    local = define(("path", str, "data"))
    remote = define(("bucket", str), ("port", int, 443))
    model = dataclasses.make_dataclass("Outer", [("storage", define() | local | remote)])
    settings = load(model, {"storage": '{"bucket": "a"}'})
    settings.update(entries({"storage": '{"bucket": "b", "port": "44x"}'}))
    assert remote(bucket="a") == settings.value.storage
    assert ["app/storage"] == list(settings.rejected)


@pytest.mark.parametrize("alias", ["sz", pydantic.AliasChoices("bytes", "sz")])
def test_a_union_knows_the_aliases_of_its_pydantic_models(alias):
    other = pydantic.create_model("Other", name=(str, ""))
    sized = pydantic.create_model("Sized", size=(int, pydantic.Field(0, validation_alias=alias)))
    model = dataclasses.make_dataclass("Outer", [("value", Share | other | sized)])
    assert 2 == load(model, {"value": '{"sz": 2}'}).value.value.size


@pytest.mark.parametrize("is_struct_tag", [False, True])
def test_a_tag_chooses_between_models_with_the_same_keys(define, is_struct_tag):
    def tagged(tag):
        if is_struct_tag:
            return msgspec.defstruct(tag, [("path", str)], tag=True)
        return define(("type", Literal[tag]), ("path", str))

    remote, local = tagged("S3"), tagged("Local")
    model = dataclasses.make_dataclass("Outer", [("storage", remote | local)])
    stored = '{"type": "Local", "path": "data", "unknown_to_both": 1}'
    assert local is type(load(model, {"storage": stored}).value.storage)


@pytest.mark.parametrize("scheme", [Literal["http", "https"], str])
def test_the_keys_decide_between_models_that_accept_the_same_tag(define, scheme):
    public = define(("scheme", Literal["https"]))
    private = define(("scheme", scheme), ("password", str))
    model = dataclasses.make_dataclass("Outer", [("server", public | private)])
    assert "p" == load(model, {"server": '{"scheme": "https", "password": "p"}'}).value.server.password


def test_a_value_that_mixes_the_keys_of_two_models_is_rejected(define, caplog):
    remote = define(("bucket", str, ""))
    local = define(("path", str, ""))
    model = dataclasses.make_dataclass("Outer", [("storage", remote | local)])
    settings = load(model, {"storage": '{"path": "data"}'})
    settings.update(entries({"storage": '{"path": "other", "bucket": "b"}'}))
    assert local(path="data") == settings.value.storage
    assert "has no field path" in caplog.text
    assert "has no field bucket" in caplog.text
