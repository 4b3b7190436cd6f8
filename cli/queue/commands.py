"""`covey queue`: the arguments and help of its commands."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click
from covey.bus.text.control_characters import one_line
from covey.cli.core.body_arguments import read_body
from covey.cli.core.command_types import CommandGroup, Function
from covey.cli.core.header_option import header_option
from covey.cli.core.options import DURATION, Settings
from covey.cli.core.session import run_in_session, run_query
from covey.cli.core.waiting import confirm, yes_option

from . import views

if TYPE_CHECKING:
    from covey.components.interfaces.queue import State

PUT_TIMEOUT_SECONDS = 30.0
"""The first job of a cluster has to wait for the component to start."""
DISOWN_TIMEOUT_SECONDS = 30.0
"""This outlasts the lease of a killed worker."""

STATE_FLAGS: dict[State, str] = {
    "ready": "wait for a worker",
    "delayed": "wait for their time, or for another attempt",
    "running": "a worker has",
    "failed": "get no further attempt",
    "done": "have a result",
    "cancelled": "were cancelled",
}
"""Each state is a flag, because --state is a global option."""

command = CommandGroup(
    "queue",
    help="Inspect and pause queues, and add, retry and remove their jobs.\n\n"
    "A queue needs no definition, and exists while it has jobs, workers or subscriptions. Programs use it "
    "through `bus.queue(NAME)`.",
)


def _state_flags(verb: str) -> Callable[[Function], Function]:
    """Return a decorator that adds a flag for each job state, such as --failed. `verb` begins each help text."""

    def decorate(function: Function) -> Function:
        for state, meaning in reversed(STATE_FLAGS.items()):
            function = click.option(f"--{state}", is_flag=True, help=f"{verb} the jobs that {meaning}.")(function)
        return function

    return decorate


def _chosen_state(flags: dict[str, bool]) -> State | None:
    chosen = [state for state in STATE_FLAGS if flags[state]]
    if len(chosen) > 1:
        raise click.UsageError(f"--{chosen[0]} cannot be combined with --{chosen[1]}")
    return chosen[0] if chosen else None


def _check_name(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    import msgspec
    from covey.components.interfaces.queue import QueueName

    try:
        msgspec.convert(name, QueueName | None)
    except msgspec.ValidationError:
        raise click.BadParameter("use up to 100 letters, digits and `_.-`, starting with a letter or digit") from None
    return name


def _complete(context: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    import asyncio

    from .calls import list_completions

    queue = context.params["queue"] if parameter.name == "job_id" else None
    names = asyncio.run(
        list_completions(context.find_object(Settings) or Settings(), queue, for_retry=context.command is retry)
    )
    return [name for name in names if name.startswith(prefix)]


@command.subcommand("ls", examples=["covey queue ls", "covey queue ls thumbnails --failed --newest"])
@click.argument("queue", required=False, callback=_check_name, shell_complete=_complete)
@_state_flags("List")
@click.option("--failing", is_flag=True, help="List the jobs that keep failing, and are still being retried.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, metavar="N", help="List N jobs (default: 50).")
@click.option("--newest", is_flag=True, help="List the jobs whose state changed last first.")
def ls(queue: str | None, failing: bool, limit: int, newest: bool, **flags: bool) -> int:
    """List the queues, or the jobs of QUEUE.

    OLDEST is how long a queue's next job has been ready, FAILING counts the jobs that keep failing, and TOPICS are its
    subscriptions. Jobs are listed by state and then in their turn, with their last errors.
    """
    from .calls import list_named_jobs, list_queues

    state = _chosen_state(flags)
    if queue is not None:
        return run_query(
            lambda session: list_named_jobs(session, queue, state, limit, newest_first=newest, failing=failing),
            views.render_jobs,
        )
    if state or newest or failing:
        raise click.UsageError(f"--{state or ('newest' if newest else 'failing')} needs a QUEUE")
    return run_query(list_queues, views.render_queues)


@command.subcommand("show", examples=["covey queue show reports nightly"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
@click.argument("job_id", metavar="ID", shell_complete=_complete)
def show(queue: str, job_id: str) -> int:
    """Show a job with its progress, body, and last error and traceback, or its result.

    `covey queue ls QUEUE` lists the ids. Here and in `retry`, the id of a Celery task that has failed works too.
    `covey tap --trace TRACE` shows the job's attempts, and the call that added it. Secrets are redacted.
    """
    from .calls import fetch_job

    return run_query(lambda session: fetch_job(session, queue, job_id), views.render_job)


@command.subcommand(
    "put",
    examples=[
        """covey queue put thumbnails '{"path": "a.png"}' --json""",
        "covey queue put reports --id nightly --delay 1h",
    ],
)
@click.argument("queue", callback=_check_name, shell_complete=_complete)
@click.argument("body", required=False)
@click.option("--json", "as_json", is_flag=True, help="Parse BODY as JSON.")
@click.option("--id", "job_id", metavar="ID", help="Add nothing if the queue has a job with this id (default: random).")
@click.option("--delay", type=DURATION, metavar="TIME", help="Postpone the job.")
@click.option("--attempts", type=click.IntRange(1), metavar="N", help="Allow N attempts (default: the worker's, or 5).")
@click.option(
    "--job-timeout", "timeout", type=DURATION, metavar="TIME", help="Limit each attempt (default: the worker's)."
)
@click.option("--priority", type=click.IntRange(0, 9), metavar="N", help="Go before lower priorities (default: 0).")
@click.option("--key", metavar="KEY", help="Run the queue's jobs with this key one at a time, in order.")
@click.option("--replace", is_flag=True, default=None, help="With --key, cancel the jobs of that key that wait.")
@header_option
def put(queue: str, body: str | None, as_json: bool, job_id: str | None, **options: Any) -> int:
    """Add a job, and print its id once it is durable.

    BODY is a string unless --json is given; `-` reads it from standard input. Without BODY the body is null.
    """
    from .calls import add_job

    given = {name: value for name, value in options.items() if value is not None}
    if "replace" in given and "key" not in given:
        raise click.UsageError("--replace needs --key")
    value = read_body(body, as_json)
    return run_query(
        lambda session: add_job(session, queue, job_id, value, given),
        lambda added: [added.id],
        timeout=PUT_TIMEOUT_SECONDS,
    )


@command.subcommand("retry", examples=["covey queue retry reports nightly", "covey queue retry thumbnails --failed"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
@click.argument("job_id", metavar="[ID]", required=False, shell_complete=_complete)
@click.option("--failed", is_flag=True, help="Retry all failed jobs.")
@click.option("--failing", is_flag=True, help="Retry all delayed jobs that keep failing.")
def retry(queue: str, job_id: str | None, failed: bool, failing: bool) -> int:
    """Run jobs again now, after an error.

    A failed job gets all its attempts back. A job that waits for its next attempt only skips the delay.
    """
    from .calls import retry_jobs

    if [job_id is not None, failed, failing].count(True) != 1:
        raise click.UsageError("pass either the ID of a job, --failed or --failing")
    return run_query(
        lambda session: retry_jobs(session, queue, job_id, failing),
        lambda data: [f"retrying {views.format_job_count(data.count)}"],
    )


@command.subcommand("rm", examples=["covey queue rm reports nightly", "covey queue rm thumbnails --failed --yes"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
@click.argument("job_id", metavar="[ID]", required=False, shell_complete=_complete)
@_state_flags("Remove")
@click.option("--all", "everything", is_flag=True, help="Remove the jobs in every state.")
@yes_option
def rm(queue: str, job_id: str | None, everything: bool, yes: bool, **flags: bool) -> int:
    """Remove a job, or all jobs in a state.

    Without an ID, it asks first, and spares the jobs that arrive after the question. The worker of a running job loses
    it, but what the job has done is not undone. The id of a removed job can be used again.
    """
    from .calls import remove_jobs, select_jobs

    state = _chosen_state(flags)
    if [job_id is not None, state is not None, everything].count(True) != 1:
        raise click.UsageError("pass either the ID of a job, a state such as --failed, or --all")
    selection = None
    if job_id is None and not yes:
        selection = run_in_session(lambda session: select_jobs(session, queue, state))
        if selection.total:
            confirm(f"Remove {views.format_job_count(selection.total, state)} from the queue {queue}?", yes)
    return run_query(
        lambda session: remove_jobs(session, queue, job_id, state, selection),
        lambda data: [f"removed {views.format_job_count(data.count, state)}"],
    )


@command.subcommand("pause", examples=["covey queue pause thumbnails"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
def pause(queue: str) -> int:
    """Hand out no more jobs of QUEUE.

    Running jobs finish, and new ones are still accepted. The pause lasts until `covey queue resume`.
    """
    from .calls import set_paused

    return run_query(lambda session: set_paused(session, queue, True), views.render_pause, timeout=PUT_TIMEOUT_SECONDS)


@command.subcommand("resume", examples=["covey queue resume thumbnails"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
def resume(queue: str) -> int:
    """Hand out the jobs of a paused QUEUE again."""
    from .calls import set_paused

    return run_query(lambda session: set_paused(session, queue, False), views.render_pause)


@command.subcommand("subscribe", examples=["covey queue subscribe audit 'order.*'"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
@click.argument("topic")
def subscribe(queue: str, topic: str) -> int:
    """Make each later event of TOPIC a job of QUEUE.

    TOPIC may be a pattern such as `order.*`. The subscription lasts until `covey queue unsubscribe`.
    """
    from .calls import add_subscription

    return run_query(lambda session: add_subscription(session, queue, topic), lambda _: [], timeout=PUT_TIMEOUT_SECONDS)


@command.subcommand("unsubscribe", examples=["covey queue unsubscribe audit 'order.*' --yes"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
@click.argument("topic", required=False)
@yes_option
def unsubscribe(queue: str, topic: str | None, yes: bool) -> int:
    """End the subscription of QUEUE to TOPIC, or all of its subscriptions.

    If a topic would lose its last queue, this names it and asks first, because its durable publishes then fail.

    The queue keeps its jobs, which `covey queue rm QUEUE --all` removes. A program may subscribe again when it starts.
    """
    from .calls import list_abandoned_topics, remove_subscriptions

    abandoned = [] if yes else run_in_session(lambda session: list_abandoned_topics(session, queue, topic))
    if abandoned:
        consequence = f"No queue will store {', '.join(abandoned)}, so durable publishes will fail."
        confirm(f"{consequence} Unsubscribe the queue {queue}?", yes)
    return run_query(lambda session: remove_subscriptions(session, queue, topic), views.render_unsubscribed)


@command.subcommand("disown", examples=["covey queue disown mail"])
@click.argument("queue", callback=_check_name, shell_complete=_complete)
def disown(queue: str) -> int:
    """Let another app take QUEUE over, with its jobs and subscriptions.

    The queue then belongs to the next app that starts with it. First stop every copy of its present app. If one was
    killed, this waits up to 15 s for its lease to end.
    """
    from .calls import OwnerChange, disown_queue

    def render(change: OwnerChange) -> list[str]:
        owner = change["former_owner"]
        return [f"{queue} no longer belongs to {one_line(owner)}" if owner else f"{queue} belongs to no app"]

    return run_query(lambda session: disown_queue(session, queue), render, timeout=DISOWN_TIMEOUT_SECONDS)
