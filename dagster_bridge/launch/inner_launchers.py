"""Builds the Dagster launchers that Comity's launcher wraps, and passes each run to its code location's launcher."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.instance import (
    CheckRunHealthResult,
    ResumeRunContext,
    RunLauncher,
    build_inner_launcher,
)
from comity.dagster_bridge.introspection.internals import get_code_location_name
from comity.protocol.errors import ConfigError

LOCATION_VARIABLE: Final = "COMITY_UNGOVERNED_LOCATION"
"""Environment variable: set by the launch gate in the run containers of an ungoverned code location that has its own
launcher, so that executors copy that launcher's settings instead of production's."""


def build_location_launchers(
    entries: Sequence[str | Mapping[str, Any]], inner: RunLauncher[Any]
) -> dict[str, RunLauncher[Any]]:
    """Return the launcher for each entry of `ungoverned_locations`, by location name.

    Raises:
        `ConfigError`: if a location is listed twice, or would get the Kubernetes service account of governed runs.
    """
    launchers: dict[str, RunLauncher[Any]] = {}
    for entry in entries:
        name = entry if isinstance(entry, str) else entry["name"]
        if not name or name in launchers:
            raise ConfigError(f"ungoverned_locations contains an empty or repeated name: {name!r}.")
        launchers[name] = inner if isinstance(entry, str) else _build_launcher(name, entry["inner"])
        if (account := _get_service_account(inner)) and account == _get_service_account(launchers[name]):
            raise ConfigError(
                f"The ungoverned location {name} would run as the service account {account}, which governed runs use to"
                f" authenticate. In ungoverned_locations, list it as {{name: {name}, inner: LAUNCHER}}, with a"
                " launcher that has a different service_account_name."
            )
    return launchers


def _build_launcher(location: str, settings: Mapping[str, Any]) -> RunLauncher[Any]:
    config = dict[str, Any](settings.get("config") or {})
    launcher = build_inner_launcher(settings["module"], settings["class"], config)
    if not hasattr(launcher, "env_vars"):
        return launcher
    # Dagster's container launchers all have this setting.
    config["env_vars"] = [*(config.get("env_vars") or ()), f"{LOCATION_VARIABLE}={location}"]
    return build_inner_launcher(settings["module"], settings["class"], config)


def _get_service_account(launcher: Any, run: dg.DagsterRun | None = None) -> str:
    """Return the `NAMESPACE/NAME` of a Kubernetes launcher's account, or an empty string for any other launcher.

    If `run` is given, the result includes the overrides from its tags and its code location.
    """
    if not hasattr(launcher, "get_container_context_for_run") or not hasattr(
        launcher, "service_account_name"
    ):
        return ""
    if run is None:
        namespace = launcher.job_namespace
        pod = dict[str, Any](launcher.run_k8s_config or {}).get("pod_spec_config", {})
    else:
        context = launcher.get_container_context_for_run(run)
        namespace = context.namespace
        pod = context.run_k8s_config.pod_spec_config
    name = pod.get("serviceAccountName", pod.get("service_account_name", launcher.service_account_name))
    # Kubernetes falls back to a deprecated field.
    return f"{namespace}/{name or pod.get('service_account') or 'default'}"


class DelegatingRunLauncher(RunLauncher[Any]):
    """A run launcher that delegates to `inner`, except for the runs of code locations that have their own launcher."""

    def __init__(self, inner: RunLauncher[Any], by_location: Mapping[str, RunLauncher[Any]]) -> None:
        self._inner = inner
        self._by_location = by_location
        self._launchers = [inner, *(each for each in by_location.values() if each is not inner)]
        location = os.environ.get(LOCATION_VARIABLE)
        if location is not None and location not in by_location:
            raise ConfigError(
                f"This run's code location, {location!r}, is no longer in ungoverned_locations."
            )
        self._current = inner if location is None else by_location[location]
        """The launcher whose settings the executors in this process read."""
        super().__init__()  # type: ignore[no-untyped-call]

    def _select_launcher(self, run: dg.DagsterRun) -> RunLauncher[Any]:
        return self._by_location.get(get_code_location_name(run), self._inner)

    def _select_checked_launcher(self, run: dg.DagsterRun) -> RunLauncher[Any]:
        """Return a run's launcher, or raise `ConfigError` if an ungoverned run has chosen production's account."""
        launcher = self._select_launcher(run)
        account = "" if launcher is self._inner else _get_service_account(launcher, run)
        if account and account == _get_service_account(self._inner):
            raise ConfigError(
                f"The ungoverned location {get_code_location_name(run)} may not use the service account {account}."
                " Remove that account from the run's dagster-k8s/config tag and from the location's settings."
            )
        return launcher

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """The wrapped launcher's class, so that `isinstance` treats this wrapper as an instance of that class.

        Dagster's container executors rely on such a check. For example, the Kubernetes executor reads its image and
        namespace from the run launcher only if the launcher is a `K8sRunLauncher`. `type()` still returns the wrapper's
        own class.
        """
        return type(self._current)

    def __getattr__(self, name: str) -> Any:
        """Delegate to the inner launcher for any attribute that this class doesn't define."""
        if name == "_current":
            # `_current` isn't set yet, so looking it up here would recurse forever.
            raise AttributeError(name)
        return getattr(self._current, name)

    @property
    def inner(self) -> RunLauncher[Any]:
        """The wrapped launcher that starts permitted runs."""
        return self._inner

    def register_instance(self, instance: Any) -> None:
        super().register_instance(instance)
        for launcher in self._launchers:
            launcher.register_instance(instance)

    def dispose(self) -> None:
        for launcher in self._launchers:
            launcher.dispose()

    def join(self, timeout: int = 30) -> None:
        for launcher in self._launchers:
            launcher.join(timeout)

    def terminate(self, run_id: str) -> bool:
        run = self._instance.get_run_by_id(run_id)
        return (self._inner if run is None else self._select_launcher(run)).terminate(run_id)

    @property
    def supports_check_run_worker_health(self) -> bool:
        return all(launcher.supports_check_run_worker_health for launcher in self._launchers)

    def check_run_worker_health(self, run: dg.DagsterRun) -> CheckRunHealthResult:
        return self._select_launcher(run).check_run_worker_health(run)

    def get_run_worker_debug_info(
        self,
        run: dg.DagsterRun,
        include_container_logs: bool | None = True,  # noqa: FBT001, FBT002  matches Dagster's signature
    ) -> str | None:
        return self._select_launcher(run).get_run_worker_debug_info(
            run, include_container_logs=include_container_logs
        )

    @property
    def supports_resume_run(self) -> bool:
        return all(launcher.supports_resume_run for launcher in self._launchers)

    def resume_run(self, context: ResumeRunContext) -> None:
        """Resume a run whose process has exited, without a new launch decision.

        The run was already permitted, and each of its steps requests a decision when it starts.
        """
        self._select_checked_launcher(context.dagster_run).resume_run(context)
