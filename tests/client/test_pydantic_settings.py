"""The registry as a source of pydantic-settings."""

from functools import partial

import pytest
from pydantic import AliasChoices, BaseModel, Field, SecretStr, ValidationError
from pydantic_settings import BaseSettings

from raftreg.client import Client, Unavailable, plugins
from raftreg.client.process.loop_thread import shared_loop_thread

pytestmark = pytest.mark.quick


class Database(BaseModel):
    host: str
    password: SecretStr


def load(prefix, registry=None):
    class Settings(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
        db: Database
        max_sizes: list[int] = [0]

        @classmethod
        def settings_customise_sources(cls, settings_cls, env_settings, **others):
            return env_settings, plugins.pydantic_settings.RegistrySource(
                settings_cls, prefix, registry=registry
            )

    return Settings()


def test_the_environment_overrides_the_registry(node, monkeypatch):
    with Client(node.address) as registry:
        for key, value in {"db/host": "a", "db/password": "123\n", "MAX-SIZES": "[1]", "other": ""}.items():
            registry.kv.put(f"source/{key}", value)
    monkeypatch.setenv("RAFTREG_HTTP_ADDR", node.address)
    monkeypatch.setenv("SHOP_DB__HOST", "b")
    settings = load("source/")
    assert "b" == settings.db.host
    assert "'123'" == repr(settings.db.password.get_secret_value())
    assert [1] == settings.max_sizes


def test_earlier_sources_win_under_any_alias_and_defaults_come_last(node, monkeypatch):
    class Pool(BaseModel):
        size: int = Field(0, validation_alias=AliasChoices("max_size", "size"))
        host: str

    class Settings(BaseSettings, env_nested_delimiter="__", populate_by_name=True):
        shop_zone: str = Field(alias="SHOP_AREA")
        shop_pool: Pool = Pool(host="default")

        @classmethod
        def settings_customise_sources(cls, settings_cls, env_settings, **others):
            source = partial(plugins.pydantic_settings.RegistrySource, settings_cls, registry=registry)
            return env_settings, source("source-own/"), source("source-common/")

    monkeypatch.setenv("SHOP_ZONE", "environment")
    monkeypatch.setenv("SHOP_POOL__SIZE", "2")
    with Client(node.address) as registry:
        registry.kv.put("source-own/shop_zone", "registry")
        registry.kv.put("source-own/shop_pool/size", "1")
        registry.kv.put("source-common/shop_pool/host", "common")
        settings = Settings()
    assert {"shop_zone": "environment", "shop_pool": {"size": 2, "host": "common"}} == settings.model_dump()


def test_a_validation_error_does_not_quote_a_secret(node):
    with Client(node.address) as registry:
        registry.kv.put("source-secret/db/password", "hunter2")
        with pytest.raises(ValidationError, match=r"db\.host") as raised:
            load("source-secret/", registry)
    assert "hunter2" not in str(raised.value)


def test_a_model_may_use_the_synchronous_client_for_its_defaults(node):
    def region():
        on_client_loop.append(shared_loop_thread().is_current)
        return registry.kv.get("source-region").text

    class Settings(BaseModel):
        zone: str = Field(default_factory=region)

    on_client_loop = []
    with Client(node.address) as registry:
        registry.kv.put("source-region", "eu")
        assert "eu" == registry.config("source-empty/", Settings).value.zone
    assert not any(on_client_loop)


def test_an_outage_is_an_error():
    with Client("127.0.0.1:1", timeout=0.05) as registry, pytest.raises(Unavailable):
        load("source/", registry)
