"""`?force` lets an update take the permissions of the last management token."""

import pytest

from tests.datacenters.sites import ROOT, Sites


@pytest.mark.slow
async def test_force_false_does_not_force(tmp_path):
    async with Sites(tmp_path) as sites:
        site = await sites.start("dc1", acl="deny")
        accessor = (await site.get("/v1/acl/token/self", token=ROOT)).json["AccessorID"]
        path = f"/v1/acl/token/{accessor}"
        assert "last management token" in (await site.put(f"{path}?force=false", {}, token=ROOT)).text
        assert 200 == (await site.put(f"{path}?force", {}, token=ROOT)).status
