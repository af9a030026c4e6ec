"""`make thesis` finds the host's accelerator, and says so if JAX does not use it."""

import pytest
from jax._src import hardware_utils

from experiments import accelerator, reproduce

PCI = "sys/bus/pci/devices/0000:00:04.0"


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Makes the host one with these files."""
    monkeypatch.setattr(accelerator, "_ROOT", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)

    def add(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    return add


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("files", "package"),
    [
        ({"dev/nvidiactl": ""}, "'.[cuda1"),
        ({f"{PCI}/vendor": "0x1ae0\n", f"{PCI}/device": "0x0063\n"}, "'.[tpu]'"),
        ({"dev/kfd": ""}, "'jax[rocm"),
    ],
)
def test_an_unused_accelerator_gets_a_warning_with_the_command(files, package, host, monkeypatch):
    host(files)
    (warning,) = reproduce._agenda(reproduce.Options(minutes=1, tables=("mnist_protocols",))).warnings
    assert f"pip install {package}" in warning
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    assert accelerator.find() is None


def test_every_tpu_that_jax_knows_is_found(host):
    for model in {*hardware_utils._TPU_PCI_DEVICE_IDS, "0x007c", "0x0083"}:
        host({f"{PCI}/vendor": "0x1ae0\n", f"{PCI}/device": f"{model}\n"})
        assert accelerator.find() == ("a TPU", "tpu"), model


def test_googles_network_card_is_no_tpu(host):
    host({f"{PCI}/vendor": "0x1ae0\n", f"{PCI}/device": "0x0042\n"})
    assert accelerator.find() is None
