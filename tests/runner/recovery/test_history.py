"""The rule for where a run continues, on three simulated machines with real run directories."""

import itertools
import random
import shutil
from collections import Counter

import numpy as np
import pytest

from gossip_jax.runner.storage import parts
from gossip_jax.runner.storage.recovery import history, snapshots
from gossip_jax.runner.storage.recovery.history import Mark, OtherRuns, Undecided
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import SnapshotStore

ALL = (0, 1, 2)


def position_of(work):
    return Position(*divmod(len(work), 2))


def contains(work, other):
    return work[: len(other)] == other


class Machine:
    """It has one worker, whose state is its work: a number for each step, which no other step has."""

    def __init__(self, number, root):
        self.number, self.part, self.backup = number, parts.of_worker(number), root / f"backup-{number}"
        self.directory, self.memory = RunDirectory(root / str(number)), SnapshotStore()
        self.checkpoints, self.run = self.directory.checkpoints, None
        self.confirmed, self.confirmed_in_backup = set(), set()  # the work that it must not lose

    def held(self):
        on_disk = history.on_disk(self.checkpoints, self.number, len(ALL), [self.number], pytest.fail)
        return [*on_disk, *history.in_memory(self.memory, self.number, len(ALL))]

    def exportable(self, pattern="**/checkpoints"):
        """Yields the work in each checkpoint, as `export` reads it."""
        for path in self.directory.path.glob(pattern):
            checkpoints = RunDirectory(path.parent).checkpoints
            for position in checkpoints.positions():
                saved = parts.Saved.open(checkpoints, position)
                yield tuple(saved.models([self.number], len(ALL))[".params"][0].tolist())

    def back_up(self):
        shutil.rmtree(self.backup, ignore_errors=True)
        if self.directory.path.exists():
            shutil.copytree(self.directory.path, self.backup)
        self.confirmed_in_backup = {*self.confirmed}

    def restore(self):
        """Puts the backup back; without one, the disk is wiped."""
        self.memory.clear()
        shutil.rmtree(self.directory.path, ignore_errors=True)
        if self.backup.exists():
            shutil.copytree(self.backup, self.directory.path)
        self.confirmed, self.run = {*self.confirmed_in_backup}, "run" if self.backup.exists() else None


class Team:
    """Machines that train together, as `Run` and `Journal` do."""

    def __init__(self, world, machines, work, starts):
        self.world, self.machines, self.work = world, machines, work
        self.confirmed, self.saved = position_of(work), None
        start = dict(zip(("from_epoch", "from_offset"), self.confirmed, strict=True))
        self.starts = [*starts, start | {parts.START_ID: f"s{next(world.names)}", parts.RUN_ID: "run"}]
        self.snapshot(machines)

    def notes(self, confirmed):
        lost = {str(one.number): 1 for one in self.world.machines if one not in self.machines}
        return {"provenance": self.starts, "lost": lost, "confirmed": confirmed, "work": self.work}

    def snapshot(self, machines):
        arrays = {".params": np.array([self.work], int)}
        for one in machines:
            previous = one.memory.position if self.world.can_copy else None
            notes = self.notes(max(self.confirmed, previous or Position()))
            about = {"notes": notes, "workers": [one.number]}
            one.memory.write(position_of(self.work), about, arrays.items())

    def train(self, machines=None):
        """Takes a step. If only some `machines` get to its snapshot, the team must end."""
        self.work += (next(self.world.names),)
        self.snapshot(machines or self.machines)

    def save(self, machines=None):
        """Trains and saves. If only some `machines` finish that, the team must end."""
        self.train()
        position = position_of(self.work)
        for one in machines or self.machines:
            spared = [self.saved] if self.saved else one.checkpoints.positions()
            arrays = {one.part: {".params": np.array(self.work)}}
            one.checkpoints.start_save_parts(position, arrays, self.notes(self.confirmed), spared)
            one.checkpoints.finish()
        if machines is None:
            self.confirmed = self.saved = position
            for one in self.machines:
                one.checkpoints.confirm(position)
                one.confirmed = {old for old in one.confirmed if not contains(self.work, old)}
                one.confirmed.add(self.work)


class World:
    def __init__(self, root, can_copy):
        self.machines, self.can_copy = [Machine(number, root) for number in ALL], can_copy
        self.teams, self.names, self.seen = [], itertools.count(), Counter()

    def choose(self, machines, abandoned=()):
        held = [part for one in machines for part in one.held()]
        runs = {one.number: one.run for one in machines}
        return history.choose(held, runs, [*runs], self.can_copy, abandoned)

    def stop(self, machines):
        self.teams = [team for team in self.teams if not {*team.machines} & {*machines}]

    def start(self, machines, answer=pytest.fail):
        """Starts, resumes or rejoins. The user `answer`s a refusal with one of its options."""
        self.stop(machines)
        chosen, was_asked, notes = self.choose(machines), False, {"work": (), "provenance": []}
        abandoned = []
        while isinstance(chosen, Undecided):
            self.seen["fork" if chosen.incomplete is None else "incomplete"] += 1
            _, marks = answer(chosen.options)
            assert {*marks} - {*abandoned}, "each answer gets the user further"
            abandoned += [Mark.parse(mark.text) for mark in marks]
            chosen, was_asked = self.choose(machines, abandoned), True
        for part in chosen.parts[:1]:
            holder, at = self.machines[part.process], chosen.position
            is_saved = part.name is not None
            notes = (
                holder.checkpoints.notes(at, part.name)
                if is_saved
                else holder.memory.metadata()["notes"]
            )
        work = tuple(notes["work"])
        assert self.can_copy or not chosen.missing
        for one in machines:
            confirmed = one.confirmed & {*one.exportable("checkpoints")}
            assert was_asked or all(contains(work, old) for old in confirmed), "it went back silently"
            if folders := history.left_behind(one.checkpoints, one.held(), chosen.history):
                one.directory.set_aside(folders)
            assert all(contains(work, old) for old in one.exportable("checkpoints"))
            one.memory.clear()
            one.run = "run"
        self.teams.append(Team(self, machines, work, notes["provenance"]))
        return self.teams[-1]

    def act(self, rng):
        def some(machines):
            return sorted(rng.sample(machines, rng.randint(1, len(machines))), key=self.machines.index)

        one, team = rng.choice(self.machines), rng.choice(self.teams or [None])
        actions = ["start", "start", "die", "cut off", "back up", "restore"]
        match rng.choice(actions + ["train", "save", "save", "save", "break", "tear"] * bool(team)):
            case "start":
                self.start(some(self.machines) if self.can_copy else self.machines, rng.choice)
            case "train":
                team.train()
            case "save":
                team.save()
            case "break":
                rng.choice([team.train, team.save])(some(team.machines))
                self.stop(team.machines)
            case "tear":  # some trainers are killed within a snapshot
                team.train()
                self.stop(team.machines)
                for killed in some(team.machines):
                    killed.memory.clear()
            case "die":
                self.stop([one])
                one.memory.clear()
            case "cut off":
                self.stop([one])
                snapshots.save(one.memory, one.checkpoints)
            case "back up":
                one.back_up()
            case "restore":
                self.stop([one])
                one.restore()
        for one in self.machines:
            assert one.confirmed <= {*one.exportable()}, "a confirmed checkpoint is gone"


@pytest.fixture
def new_world(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda file: None)
    worlds = []

    def make(can_copy=True):
        worlds.append(World(tmp_path / str(len(worlds)), can_copy))
        return worlds[-1]

    yield make
    for machine in (machine for world in worlds for machine in world.machines):
        machine.memory.close()


def explore(new_world, can_copy, seeds=range(6)):
    seen = Counter()
    for rng in map(random.Random, seeds):
        world = new_world(can_copy)
        for _ in range(50):
            world.act(rng)
        seen += world.seen
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(("can_copy", "refusal"), [(True, "fork"), (False, "incomplete")])
def test_no_order_of_events_loses_a_confirmed_checkpoint_or_goes_back_silently(
    can_copy, refusal, new_world
):
    assert explore(new_world, can_copy)[refusal]


@pytest.mark.slow
def test_deleting_what_a_run_does_not_continue_would_be_noticed(new_world, monkeypatch):
    monkeypatch.setattr(RunDirectory, "set_aside", lambda _, folders: [*map(shutil.rmtree, folders)])
    with pytest.raises(AssertionError, match="a confirmed checkpoint is gone"):
        explore(new_world, True)


@pytest.mark.parametrize("can_copy", [True, False])
@pytest.mark.parametrize("saves", [0, 2])
def test_an_interrupted_save_leads_back_to_the_one_before_without_a_question(
    saves, can_copy, new_world
):
    world = new_world(can_copy)
    team = world.start(world.machines)
    for _ in range(saves):
        team.save()
    team.save(world.machines[:2])
    for one in world.machines:
        one.memory.clear()
    assert world.start(world.machines).work == team.work[:-1]


@pytest.mark.parametrize("can_copy", [True, False])
@pytest.mark.parametrize("has_backup", [True, False])
def test_a_machine_that_is_behind_catches_up_if_the_protocol_allows(has_backup, can_copy, new_world):
    world = new_world(can_copy)
    team = world.start(world.machines)
    if has_backup:
        team.save()
        world.machines[1].back_up()
    team.save()
    world.machines[1].restore()
    resumed = world.start(world.machines, lambda options: options[0])
    assert resumed.work == (team.work if can_copy else team.work[:-1])
    assert world.seen == ({} if can_copy else {"incomplete": 1})


def test_a_machine_that_was_cut_off_one_step_ahead_rejoins_without_a_question(new_world):
    world = new_world()
    *others, ahead = world.machines
    team = world.start(world.machines)
    team.save()
    team.train([ahead])
    snapshots.save(ahead.memory, ahead.checkpoints)
    (rest := world.start(others)).save()
    assert world.start(world.machines).work == rest.work
    assert team.work in ahead.exportable("set-aside-1/checkpoints")


@pytest.mark.parametrize("kept", ALL)
def test_each_fork_can_be_chosen_and_repeating_the_answer_changes_nothing(kept, new_world):
    world = new_world()
    world.start(world.machines).save()
    teams = [world.start([one]) for one in world.machines]
    for team in teams:
        team.save()
    option = world.choose(world.machines).options[kept]
    team = world.start(world.machines, lambda options: option)
    assert team.work == teams[kept].work
    team.save()
    assert world.choose(world.machines, option[1]).position == position_of(team.work)


def test_another_runs_directory_is_refused_even_without_checkpoints(new_world):
    world = new_world()
    world.start(world.machines[:2]).save()
    world.machines[2].run = "other"
    assert world.choose(world.machines) == OtherRuns({"other": [2], "run": [0, 1]})
