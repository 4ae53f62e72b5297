"""Service names and SPIFFE IDs."""

import pytest

from raftreg.errors import Refused
from raftreg.mesh.names import ServiceIdentityUri, check_name, parse_spiffe_id, spiffe_id


@pytest.mark.parametrize("name", ["web", "Web", "a.b_c-1", "x" * 128])
def test_a_valid_name_survives_its_spiffe_id(name):
    uri = spiffe_id("abc.consul", "dc1", check_name(name))
    assert parse_spiffe_id(uri) == ServiceIdentityUri("abc.consul", "dc1", name)


@pytest.mark.parametrize("name", ["", "*", "a b", "a/b", "web\n", "wéb", "..", "%2A", "x" * 129])
def test_an_invalid_name_is_rejected(name):
    with pytest.raises(Refused, match="Invalid service name"):
        check_name(name)
    assert parse_spiffe_id(spiffe_id("abc.consul", "dc1", name)) is None


def test_a_wildcard_is_accepted_only_alone():
    assert check_name("*", allow_wildcard=True) == "*"
    with pytest.raises(Refused, match="Invalid Name"):
        check_name("web*", "Name", allow_wildcard=True)
