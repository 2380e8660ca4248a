"""Test the pods of the Kubernetes examples in examples/fleet."""

from __future__ import annotations

import pytest
import yaml

from tests.support.oracles import ROOT


def pods(name):
    for each in yaml.safe_load_all((ROOT / "examples" / "fleet" / name).read_text()):
        pod = each if each["kind"] == "Pod" else each["spec"]["jobTemplate"]["spec"]["template"]
        yield pod["spec"]


@pytest.mark.parametrize("name", ["tidb-operator.yaml", "rescue.yaml"])
def test_pods_meet_the_restricted_level(name):
    for pod in pods(name):
        (container,) = pod["containers"]
        settings = pod["securityContext"] | container["securityContext"]
        assert (settings["runAsNonRoot"], settings["allowPrivilegeEscalation"]) == (True, False)
        assert settings["capabilities"] == {"drop": ["ALL"]}
        assert settings["seccompProfile"] == {"type": "RuntimeDefault"}
        kinds = {key for volume in pod["volumes"] for key in volume}
        assert kinds == {"name", "persistentVolumeClaim", "emptyDir"}


def test_the_rescue_needs_only_the_image_and_the_claims_of_the_cronjobs():
    (rescue,), jobs = pods("rescue.yaml"), list(pods("tidb-operator.yaml"))
    assert "affinity" not in rescue
    assert rescue["containers"][0]["image"] == jobs[0]["containers"][0]["image"]
    claims = [each["persistentVolumeClaim"] for each in rescue["volumes"][:-1]]
    assert claims == [each["volumes"][0]["persistentVolumeClaim"] for each in jobs]
