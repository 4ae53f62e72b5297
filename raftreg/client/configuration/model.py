"""Finds the fields of an application's settings class, and builds the class from their values."""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any, Generic, NoReturn, TypeVar, get_args, get_origin, get_type_hints

import msgspec

from raftreg.client.configuration.values import (
    Converter,
    msgspec_converter,
    plain_members,
    pydantic_converter,
    type_name,
    untyped,
    without_alias,
    without_metadata,
)
from raftreg.client.keys.lock_keys import is_only_a_lock
from raftreg.client.records import Entry

T = TypeVar("T")
_TypeArguments = Mapping[object, object]  # what each type variable stands for

FieldPath = tuple[str, ...]  # constructor arguments, from the outermost model inwards: ("db", "host")


@dataclasses.dataclass(frozen=True)
class SettingsField:
    """One argument of a model's constructor."""

    name: str  # of the attribute
    argument: str  # differs from the name if a pydantic field has an alias
    convert: Converter | None  # None if the type is not supported
    hint: Any = Any
    is_required: bool = False
    aliases: tuple[str, ...] = ()


class MissingFields(Exception):
    """Fields without a default have no value."""

    def __init__(self, paths: Iterable[FieldPath]) -> None:
        self.paths = list(paths)


class _SourceValues(Exception):
    """Carries the input of a pydantic-settings model out of its constructor."""

    def __init__(self, values: dict[str, Any]) -> None:
        self.values = values


class SettingsModel(Generic[T]):
    """The fields of a dataclass, msgspec struct, pydantic model, or other class with keyword arguments."""

    def __init__(self, model: Callable[..., T], outer: tuple[object, ...] = ()) -> None:
        """Raises TypeError if `model` is not supported. `outer` lists the models that contain this one."""
        model = without_metadata(model)
        self._type_arguments = _type_arguments(model, {})
        generic: Any = get_origin(model)
        if _is_record(generic):  # as in `Flag[int]`
            model = generic
        self._is_generic = any(self._type_arguments.values())
        if self._is_generic and hasattr(model, "__pydantic_fields__") and dataclasses.is_dataclass(model):
            raise _unsupported(
                "pydantic ignores the type arguments of a dataclass. Use a `BaseModel` instead"
            )
        self._model: Any = model
        self._is_pydantic = _pydantic_fields(model) is not None
        self._accepts_any_name = False
        self._ignores_case = any(
            _pydantic_config(one).get("case_sensitive") is False for one in (*outer, model)
        )
        if not callable(model):
            raise _unsupported(f"this is an instance of {type(model).__name__}")
        self.name = type_name(model)
        self._fields = list(self._read_pydantic() if self._is_pydantic else self._read_signature())
        if not (self._fields or self._accepts_any_name or _is_record(model)):
            raise _unsupported(f"the constructor of {self.name} has no arguments")
        self._by_key = {
            self._normalized(name): field for field in self._fields for name in (field.name, *field.aliases)
        }
        self._folders: dict[str, SettingsModel[Any]] = {}  # the nested models, by argument
        for field in self._fields:
            nested = _nested_model(field.hint)
            # A recursive model would have no end of folders, so its inner levels are stored as JSON.
            if nested is not None and nested not in (*outer, model):
                try:
                    self._folders[field.argument] = SettingsModel(nested, (*outer, model))
                except TypeError:
                    # Without a folder, a field can still have its default, or JSON that pydantic converts.
                    if field.is_required and not self._is_pydantic:
                        raise
            elif field.convert is None and field.is_required:
                raise TypeError(f"`model` is not supported: {unsupported_type_text(field)}")

    def find(self, relative_key: str) -> tuple[SettingsField, ...]:
        """Return the fields that lead to a key such as `db/host`, or nothing if the model has no place for it."""
        folder, _, rest = relative_key.partition("/")
        field = self._by_key.get(self._normalized(folder))
        if field is not None and not rest:
            return (field,)
        if field is not None and field.argument in self._folders:
            inner = self._folders[field.argument].find(rest)
            return (field, *inner) if inner else ()
        name = self._normalized(relative_key)
        if name in self._by_key:  # an alias with a slash
            return (self._by_key[name],)
        extra = relative_key.replace("-", "_")
        return (SettingsField(extra, extra, untyped),) if self._accepts_any_name else ()

    @property
    def has_fixed_keys(self) -> bool:
        """Whether the names of the fields determine the keys that the model reads."""
        if self._accepts_any_name or self._ignores_case:
            return False
        return all(folder.has_fixed_keys for folder in self._folders.values())

    def field_keys(self) -> Iterator[str]:
        """Yield the relative key of each field and alias, with underscores and with hyphens."""
        for name, field in self._by_key.items():
            for spelling in {name, name.replace("_", "-")}:
                yield spelling
                if field.argument in self._folders:
                    yield from (f"{spelling}/{key}" for key in self._folders[field.argument].field_keys())

    def build(self, values: Mapping[FieldPath, Any]) -> T:
        """Return the model with these values. Raises MissingFields, or whatever the model's validation raises."""
        # A model may change its arguments, which must not affect the instance in use or the next one.
        return self._construct(self._arguments(copy.deepcopy(values)))

    def _arguments(
        self, values: Mapping[FieldPath, Any], base: Any = None, supplied: Any = None
    ) -> dict[str, Any]:
        """Return the constructor's arguments, with a dictionary for each folder.

        Fields without a value take theirs from `base`, an instance of the model or a dictionary.
        `supplied` is what the sources of an outer pydantic-settings model, such as the environment, have for this one.
        """
        arguments: dict[str, Any] = _copied(self._arguments_of(base))
        arguments |= {path[0]: value for path, value in values.items() if len(path) == 1}
        if not isinstance(supplied, dict):
            supplied = self._read_sources(arguments) if any(path[1:] for path in values) else {}
        for field in self._fields:
            if field.argument not in self._folders:
                continue
            inner = {
                path[1:]: value for path, value in values.items() if path[0] == field.argument and path[1:]
            }
            if inner or (field.is_required and field.argument not in arguments):
                inner_base = arguments.get(field.argument)
                names = (*field.aliases, field.name)
                inner_supplied = next((supplied[name] for name in names if name in supplied), None)
                # As an argument of the constructor, a default would override the sources.
                if not inner_base and inner_supplied is None:
                    inner_base = self._default(field)
                folder = self._folders[field.argument]
                arguments[field.argument] = folder._arguments(inner, inner_base, inner_supplied)
        return arguments

    def _read_sources(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the values in the sources of a pydantic-settings model. Without the keys, they may not be valid."""
        if hasattr(self._model, "settings_customise_sources"):
            # The model's own constructor may need its arguments. A folder among them would pass for a source's.
            plain = {name: value for name, value in arguments.items() if name not in self._folders}
            try:
                self._source_reader(**copy.deepcopy(plain))
            except _SourceValues as found:
                return found.values
        return {}

    @cached_property
    def _source_reader(self) -> Callable[..., object]:
        """A subclass that raises its input unvalidated, which pydantic-settings has no public way to return."""
        import pydantic

        def raise_input(cls: type, values: dict[str, Any], handler: object) -> NoReturn:
            raise _SourceValues(values)

        validator = pydantic.model_validator(mode="wrap")(raise_input)
        return type(
            self.name, (self._model,), {"__module__": self._model.__module__, "raise_input": validator}
        )

    def _construct(self, arguments: dict[str, Any]) -> T:
        if not self._is_pydantic:  # pydantic builds nested models and finds missing fields itself
            arguments = self._with_nested_models(arguments)
        try:
            instance: T = self._model(**arguments)
        except ValueError as error:
            missing = [
                tuple(map(str, one["loc"])) for one in pydantic_errors(error) if one["type"] == "missing"
            ]
            if missing:
                raise MissingFields(missing) from None
            raise
        return instance

    def _with_nested_models(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Replace the dictionaries of folders by their models. Raises MissingFields with all that are missing."""
        built = dict(arguments)
        missing: list[FieldPath] = []
        for field in self._fields:
            name = field.argument
            if field.is_required and name not in arguments:
                missing.append((name,))
            elif name in self._folders and isinstance(arguments.get(name), dict):
                try:
                    built[name] = self._folders[name]._construct(arguments[name])
                except MissingFields as inner:
                    missing += [(name, *path) for path in inner.paths]
        if missing:
            raise MissingFields(missing)
        return built

    def _arguments_of(self, base: Any) -> dict[str, Any]:
        if base is None or isinstance(base, dict):
            return dict(base or {})
        # pydantic does not validate defaults, so only pass what the instance was given.
        given = getattr(base, "model_fields_set", None) if self._is_pydantic else None
        if given is not None and type(base) is not self._model:
            # A subclass may have other defaults.
            declared = self._model.model_fields
            given = given | {name for name in declared if getattr(base, name) != declared[name].default}
        fields = [field for field in self._fields if given is None or field.name in given]
        extra: dict[str, Any] = getattr(base, "model_extra", None) or {}
        return extra | {field.argument: getattr(base, field.name) for field in fields}

    def _declaration(self, field: SettingsField) -> Any:
        """Return the library's description of a field, which has a `default` and may have a `default_factory`."""
        if (pydantic_fields := _pydantic_fields(self._model)) is not None:
            return pydantic_fields[field.name]
        if field.name in getattr(self._model, "__dataclass_fields__", ()):
            return self._model.__dataclass_fields__[field.name]
        if isinstance(self._model, type) and issubclass(self._model, msgspec.Struct):
            return next(one for one in msgspec.structs.fields(self._model) if one.name == field.name)
        return inspect.signature(self._model).parameters[field.name]

    def _default(self, field: SettingsField) -> Any:
        """Return the default of a field that is a nested model, or None."""
        declared = self._declaration(field)
        nested = self._folders[field.argument]._model
        factory = getattr(declared, "default_factory", None)
        # The model as its own factory adds nothing to its defaults, and fails if it has required fields.
        default = factory() if callable(factory) and factory is not nested else declared.default
        return default if isinstance(default, (nested, dict)) else None

    def _normalized(self, name: str) -> str:
        name = name.replace("-", "_")
        return name.lower() if self._ignores_case else name

    def _read_pydantic(self) -> Iterator[SettingsField]:
        """Yield the fields of a pydantic model, and set `_accepts_any_name`."""
        if hasattr(self._model, "model_rebuild"):
            self._model.model_rebuild(raise_errors=False)  # resolves types that are defined below the model
        config = _pydantic_config(self._model)
        is_dataclass = dataclasses.is_dataclass(self._model)
        self._accepts_any_name = config.get("extra") == "allow"
        for name, info in (_pydantic_fields(self._model) or {}).items():
            alias = info.validation_alias or name
            choices = getattr(alias, "choices", [alias])
            aliases = tuple(choice for choice in choices if isinstance(choice, str))
            if len(aliases) < len(choices):
                self._accepts_any_name = True  # pydantic resolves an AliasPath itself
            yield SettingsField(
                name=name,
                argument=aliases[0] if aliases and config.get("validate_by_alias", True) else name,
                convert=pydantic_converter(info.rebuild_annotation(), config, prefers_none=is_dataclass),
                hint=info.annotation,
                is_required=info.is_required(),
                aliases=aliases,
            )

    def _with_type_arguments(self, name: str, hint: Any) -> Any:
        """Return the hint of a field, with the type arguments of the class that declares it."""
        for base in self._model.__mro__ if self._is_generic else ():
            if base in self._type_arguments and name in inspect.get_annotations(base):
                return _substituted(hint, self._type_arguments[base])
        return hint

    def _read_signature(self) -> Iterator[SettingsField]:
        """Yield a field for each of the constructor's keyword arguments, and set `_accepts_any_name`."""
        try:
            parameters = inspect.signature(self._model).parameters
        except ValueError:
            raise _unsupported(f"{self.name} has no named arguments") from None
        hints = {name: self._with_type_arguments(name, hint) for name, hint in _hints(self._model).items()}
        for name, parameter in parameters.items():
            if parameter.kind is parameter.VAR_KEYWORD and dataclasses.is_dataclass(self._model):
                for field in dataclasses.fields(self._model):
                    if field.name not in parameters:
                        hint = hints[field.name]
                        yield SettingsField(field.name, field.name, msgspec_converter(hint), hint)
            elif parameter.kind is parameter.VAR_KEYWORD:
                self._accepts_any_name = True
            elif parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                hint = hints.get(name, Any)
                if isinstance(hint, dataclasses.InitVar):
                    hint = hint.type
                convert = msgspec_converter(hint)
                if not _is_record(self._model) and (hint is Any or convert is None):
                    convert = untyped  # A hand-written constructor may parse its arguments itself.
                yield SettingsField(
                    name, name, convert, hint, is_required=parameter.default is parameter.empty
                )


def relative_key(entry: Entry, prefix: str) -> str:
    """Return the key without the prefix, or "" if the entry only marks a folder or a lock."""
    if (entry.key.endswith("/") and not entry.value) or is_only_a_lock(entry):
        return ""
    return entry.key.removeprefix(prefix).strip("/")


def unsupported_type_text(field: SettingsField) -> str:
    return (
        f"the field `{field.name}` has the type {type_name(field.hint)}, which cannot be read from a key. "
        "Declare it as `str`, and convert it in the model"
    )


def pydantic_errors(error: BaseException) -> list[dict[str, Any]]:
    """Return the details of pydantic's ValidationError, and nothing for any other exception."""
    is_from_pydantic = type(error).__module__.startswith("pydantic")
    return list(error.errors()) if is_from_pydantic and hasattr(error, "errors") else []


def contains_secret(hint: Any, outer: tuple[object, ...] = ()) -> bool:
    """Return whether a type is or contains a secret type, such as pydantic's SecretStr."""
    hint = without_alias(hint)
    if hint in outer:
        return False
    if hasattr(hint, "get_secret_value"):
        return True
    inner: Iterable[Any] = get_args(hint)
    if (fields := _pydantic_fields(hint)) is not None:
        inner = [field.annotation for field in fields.values()]
    elif _is_record(hint):
        try:
            inner = _hints(hint).values()
        except TypeError:
            return True  # An annotation that cannot be resolved may be a secret type.
    return any(contains_secret(one, (*outer, hint)) for one in inner)


def _copied(value: Any) -> Any:
    """Copy the containers and models of a default, which a validator may change. Other objects stay shared."""
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    if type(value) in (list, set):
        return type(value)(_copied(item) for item in value)
    if not _is_record(type(value)):
        return value
    duplicate = copy.copy(value)
    # Both setters also work for a frozen model.
    set_field = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    for name in _field_names(type(value)):
        if hasattr(value, name):
            set_field(duplicate, name, _copied(getattr(value, name)))
    return duplicate


def _field_names(model: Any) -> Iterable[str]:
    if dataclasses.is_dataclass(model):
        return [field.name for field in dataclasses.fields(model)]
    return _pydantic_fields(model) or model.__struct_fields__


def _unsupported(reason: str) -> TypeError:
    return TypeError(f"`model` must be a dataclass, a msgspec struct or a pydantic model, but {reason}")


def _hints(model: Any) -> dict[str, Any]:
    """Return the annotations of the constructor's arguments."""
    if isinstance(model, functools.partial):
        return _hints(model.func)
    has_own_constructor = isinstance(model, type) and not _is_record(model) and not issubclass(model, tuple)
    try:
        return get_type_hints(model.__init__ if has_own_constructor else model, include_extras=True)
    except (NameError, TypeError) as error:
        if not _is_record(model):
            return {}  # Its constructor gets strings, as if it had no annotations.
        raise TypeError(
            f"`model` is not supported: an annotation of {type_name(model)} cannot be resolved ({error}). "
            "Define or import that type at the top level of the model's module"
        ) from None


def _type_arguments(model: object, of_subclass: _TypeArguments) -> dict[type, _TypeArguments]:
    """Return what the type variables stand for in a model and in each base class. Two classes may share a variable."""
    generic: Any = get_origin(model) or model
    if not _is_record(generic):
        return {}
    arguments = [_substituted(argument, of_subclass) for argument in get_args(model)]
    own: _TypeArguments = dict(zip(getattr(generic, "__parameters__", ()), arguments, strict=False))
    by_class = {generic: own}
    for base in vars(generic).get("__orig_bases__", generic.__bases__):
        by_class = _type_arguments(base, own) | by_class
    return by_class


def _substituted(hint: Any, type_arguments: _TypeArguments) -> Any:
    """Replace the type variables in a hint such as `T` or `list[T]`."""
    if isinstance(hint, TypeVar):
        return type_arguments.get(hint, hint)
    variables = getattr(hint, "__parameters__", ())
    if type_arguments and variables and get_origin(hint) is not None:
        return hint[tuple(type_arguments.get(variable, variable) for variable in variables)]
    return hint


def _nested_model(hint: Any) -> Any:
    """Return `Database` for `Database` and for `Database | None`, if that is a model. Otherwise return None."""
    members = [one for one in plain_members(hint) if one is not type(None)]
    if len(members) != 1 or not _is_record(members[0]):
        return None
    return None if getattr(members[0], "__pydantic_root_model__", False) else members[0]


def _is_record(model: Any) -> bool:
    """Return whether this is a class that declares its fields."""
    if not isinstance(model, type):
        return False
    return (
        dataclasses.is_dataclass(model) or issubclass(model, msgspec.Struct) or bool(_pydantic_fields(model))
    )


def _pydantic_fields(model: Any) -> dict[str, Any] | None:
    """Return the fields of a pydantic model or pydantic dataclass. This avoids importing pydantic."""
    if not isinstance(model, type):
        return None
    return getattr(model, "model_fields", getattr(model, "__pydantic_fields__", None))


def _pydantic_config(model: Any) -> Mapping[str, Any]:
    if _pydantic_fields(model) is None:
        return {}
    return getattr(model, "model_config", getattr(model, "__pydantic_config__", {}))
