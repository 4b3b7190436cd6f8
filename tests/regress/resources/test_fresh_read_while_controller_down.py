"""A fresh read while its controller is down waits for its timeout, without making the state machine spin."""

from covey.bus.machine import Address, Asked, Received, Reply, Send
from covey.components.resources import messages
from covey.components.resources.machine import ResourcesMachine
from covey.controllers.schema.classes import Attribute, ClassDescription, to_wire

DISK = ClassDescription(
    name="Disk",
    version=1,
    controller="disks",
    key=("Slot",),
    attributes=(
        Attribute(name="Slot", type="uint32", kind="persistent"),
        Attribute(name="Used", type="float64", kind="dynamic"),
    ),
)


def test_a_fresh_read_of_an_exited_controller_waits_without_spinning() -> None:
    machine, controller = ResourcesMachine(1, "run"), Address("controller.disks")

    def call_id(effects: list[object], kind: type[messages.Describe] | type[messages.Discover]) -> str:
        (message,) = [
            effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)
        ]
        return message.id

    machine.step(0.0, messages.RegistryOpened())
    described = call_id(
        machine.step(0.0, messages.ControllersListed((messages.ControllerEntry("disks"),))), messages.Describe
    )
    effects = machine.step(0.0, Received(controller, messages.Described(described, (to_wire(DISK),))))
    resources = ({"class": "Disk", "key": {"Slot": 0}},)
    machine.step(
        0.0,
        Received(
            controller, messages.Discovered(call_id(effects, messages.Discover), resources, "2026-03-01T12:00:00Z")
        ),
    )
    machine.step(1.0, messages.ControllerGone("disks", "killed"))
    machine.step(1.0, Asked(1, messages.ReadLocal("Disk", fresh=True, wait=0.5)))
    assert machine.deadline is not None and machine.deadline > 1.0
    (reply,) = [effect for effect in machine.step(1.5) if isinstance(effect, Reply)]
    assert reply.result[0].reason == "killed"
