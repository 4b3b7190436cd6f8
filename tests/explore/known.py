"""The faults that are known and not yet fixed. Each is a strict expected failure, so its entry goes with its fix."""

from typing import NamedTuple


class Reproduction(NamedTuple):
    """Steps, and the faults that they show, by the kind of violation. Sharing steps saves clusters."""

    steps: str
    faults: dict[str, str]
    site: str = "inline"


REPRODUCTIONS = {
    "clients": Reproduction(
        """
        call_workers node=n1 count=3 longest=15 timeout=10 error=null
        wait seconds=16
        pause_subscribers seconds=5
        publish_events node=n1 count=1000 topics=each size=50000
        call_workers node=n1 count=3 longest=0 timeout=10 error=OutOfStock
        call_all_nodes node=n2 timeout=2
        drop_connections node=n1 count=20
        send_to_workers node=n1 count=3000
        stop_workers count=10
        abandon_watches node=n2 count=1500
        """,
        {},
    ),
    "slow-disks": Reproduction(
        """
        slow_all_disks sync_seconds=0.2 seconds=null
        wait seconds=60
        lose_power node=@primary seconds=null
        wait seconds=75
        """,
        {},
    ),
    "wrong-clock": Reproduction(
        """
        set_wrong_clock node=@owner error=-259200 at_boot=true seconds=27
        wait seconds=60
        """,
        {},
    ),
    "short-pauses": Reproduction(
        """
        isolate_within_lease node=@owner seconds=12
        isolate_within_lease node=all seconds=20
        """,
        {},
    ),
    "rebuilt-owner": Reproduction(
        """
        rebuild_running_owner action=null fence=false
        rebuild_running_owner action=move fence=false
        """,
        {},
    ),
    "held-restore-without-owner": Reproduction(
        """
        restore_without_owner node=n1 backup=before-move hold=true action=null fence=false returns=after-lease
        """,
        {},
    ),
    "restore-without-owner": Reproduction(
        """
        restore_without_owner node=n1 backup=before-move hold=false action=standby fence=false returns=within-lease
        """,
        {},
    ),
    "commands-without-owner": Reproduction(
        """
        command_without_owner node=n4 action=stop delay=60 fence=false
        command_without_owner node=n4 action=undefine delay=60 fence=false
        """,
        {},
    ),
    "service-edits": Reproduction(
        """
        edit_services edit=toggle-class
        wait seconds=50
        crash_unit unit=app
        wait seconds=50
        edit_services edit=reorder-resources
        wait seconds=5
        edit_services edit=remove-resource-last
        wait seconds=5
        edit_services edit=append-broken
        wait seconds=20
        edit_services edit=misspell-read
        wait seconds=60
        """,
        {},
    ),
    "short-interruptions": Reproduction(
        """
        crash_unit unit=app
        wait seconds=50
        crash_unit unit=db
        wait seconds=50
        lose_all_power seconds=1
        wait seconds=60
        """,
        {},
    ),
    "edit-during-pause": Reproduction(
        """
        failover_command on=n4 line='failover pause shop'
        wait seconds=3
        edit_services edit=append-cache
        wait seconds=10
        """,
        {},
    ),
    "misspelt-stop": Reproduction(
        """
        edit_services edit=misspell-stop
        wait seconds=3
        edit_services edit=rename-mail
        wait seconds=10
        edit_services edit=rename-mail
        wait seconds=10
        """,
        {},
    ),
    "service-faults": Reproduction(
        """
        lose_power node=@owner seconds=30
        wait seconds=45
        hang_unit unit=db seconds=null
        wait seconds=80
        """,
        {},
    ),
    "hanging-starts": Reproduction(
        """
        hang_restart unit=db seconds=90
        wait seconds=95
        edit_services edit=set-option-start_timeout
        wait seconds=30
        hang_restart unit=app seconds=90
        wait seconds=80
        """,
        {},
    ),
    "declarations": Reproduction(
        """
        edit_declarations edit=declare-flag undefine=false
        wait seconds=3
        roll_back back=1 other_edit=null
        edit_at_once edit=remove-nightly other_edit=add-service
        break_controller node=n2 fault=reload-fails seconds=10
        break_controller node=n2 fault=removal-fails seconds=10
        edit_declarations edit=raise-value-owner undefine=false
        edit_declarations edit=remove-limits undefine=true
        wait seconds=10
        edit_declarations edit=declare-groups undefine=false
        """,
        {},
    ),
    "failed-set-of-the-declared-value": Reproduction(
        """
        wait seconds=10
        break_controller node=all fault=reload-fails seconds=60
        declared_command on=n4 line='resource set Setting owner Value=1 --node @owner'
        wait seconds=10
        """,
        {},
    ),
    "events-before-a-restore": Reproduction(
        """
        publish_events node=n1 count=50 topics=one size=0
        restore_backup node=n2 hold=null
        """,
        {},
    ),
    "rollouts": Reproduction(
        """
        edit_site edit=override-site wait=true
        edit_files edit=change-port undefine=false wait=true
        edit_files edit=change-page undefine=false wait=false
        apply_dump back=0 files=true
        edit_site edit=change-site-broken wait=true
        wait seconds=75
        retry_rollout wait=true
        roll_back back=1 other_edit=null
        edit_files edit=break-page undefine=false wait=true
        apply_dump back=1 files=false
        wait_until_converged
        apply_if_version edit=change-port other_edit=raise-value-owner
        check_and_apply edit=change-page
        back_up
        edit_file_by_hand node=n2 name=upstreams how=append
        look_for_secrets node=n2
        change_password
        interrupt_rollout edit=change-site-broken victim=first seconds=20
        edit_by_hand node=n3 name=site delete=true
        wait seconds=130
        interrupt_rollout edit=change-site-good victim=@primary seconds=20
        restore_backup node=n1 hold=40
        """,
        {},
    ),
    "alerts": Reproduction(
        """
        break_controller node=all fault=changes-fail seconds=null
        fill_backup_disk
        edit_by_hand node=n1 name=owner delete=false
        wait seconds=50
        edit_other_sections edit=toggle-response-warm
        edit_other_sections edit=change-condition-threshold
        wait seconds=50
        wait seconds=50
        """,
        {},
    ),
    "alert-on-full-disk": Reproduction(
        """
        fill_disk node=n2 seconds=null
        wait seconds=40
        lose_power node=n2 seconds=null
        repair_all
        """,
        {},
    ),
    "silences": Reproduction(
        """
        set_temperature node=n4 hot=true
        silence scope=n3 seconds=60
        silence scope=condition-on-node seconds=86400
        set_temperature node=n3 hot=true
        set_temperature node=n1 hot=true
        wait seconds=15
        stop_receiver seconds=30
        edit_other_sections edit=rename-hot
        wait seconds=15
        undefine_and_readmit seconds=30
        silence scope=n2 seconds=86400
        set_temperature node=n2 hot=false
        force_recovery node=n2
        end_silences
        """,
        {},
    ),
    "recovery": Reproduction(
        """
        back_up
        edit_declarations edit=raise-value-owner undefine=false
        set_temperature node=n3 hot=true
        wait seconds=10
        set_temperature node=n3 hot=false
        revert_to_backup node=n1
        reject_next_alert
        set_temperature node=n1 hot=true
        """,
        {},
    ),
    "alerts-lost-by-restore": Reproduction(
        """
        back_up
        edit_other_sections edit=rename-hot
        edit_other_sections edit=rename-pager
        set_temperature node=n3 hot=true
        wait seconds=15
        revert_to_backup node=n1
        """,
        {},
    ),
    "backup-without-node": Reproduction(
        """
        undefine_and_readmit seconds=50
        revert_to_backup node=n1
        """,
        {},
    ),
    "reported-drift-on-a-new-disk": Reproduction(
        """
        edit_declarations edit=make-declaration-reported undefine=false
        edit_declarations edit=declare-groups undefine=true
        wait seconds=20
        replace_disk node=n4
        """,
        {},
    ),
    "controller-restarts-in-rollout": Reproduction(
        """
        restart_controller_in_rollout node=n1 delay=0
        restart_controller_in_rollout node=n3 delay=1
        """,
        {},
    ),
    "relabelled-without-power": Reproduction(
        """
        label_service_hosts nodes='["n1", "n2"]'
        wait seconds=75
        lose_all_power seconds=20
        wait seconds=1
        label_service_hosts nodes='["n2", "n3"]'
        wait seconds=75
        """,
        {},
    ),
    "crashed-before-adoption": Reproduction(
        """
        failover_command on=n1 line='failover standby n1'
        accept_data_loss node=n2
        crash_instance copy=@writer
        wait seconds=10
        """,
        {},
    ),
    "actors-of-two-clusters": Reproduction(
        """
        visit_other_cluster seconds=1
        wait seconds=75
        write_entry node=n1 name=www value=a
        wait seconds=3
        """,
        {},
    ),
    "app-through-restore": Reproduction(
        """
        back_up
        start_app node=n2
        wait seconds=3
        revert_to_backup node=n1
        wait seconds=50
        order_from_app node=n2 count=3
        wait seconds=10
        """,
        {},
    ),
    "processes": Reproduction(
        """
        break_controller node=n1 fault=slow-changes seconds=null
        edit_declarations edit=raise-value-owner undefine=false
        lock_in_blocking_handler node=n1 seconds=2 timeout=1
        kill_process node=n4 process=broker
        wait seconds=8
        kill_process node=n2 process=broker
        wait seconds=8
        kill_process node=n3 process=broker
        wait seconds=8
        kill_process node=n4 process=broker
        wait seconds=8
        kill_process node=n2 process=broker
        wait seconds=8
        kill_process node=n3 process=broker
        wait seconds=8
        kill_process node=n4 process=broker
        wait seconds=8
        """,
        {},
        site="daemons",
    ),
}

KNOWN_FAULTS = {kind: text for each in REPRODUCTIONS.values() for kind, text in each.faults.items()}
