//! The list of the kinds of replicated state, and of the methods that copy each kind, agrees with the manual and with
//! the output of commands.

use quorate_model::inventory::{Copied, Method, State};

use super::exact::mirror;
use crate::disasters::wait_for_sync;
use crate::support::{Cluster, page, typed};

const METHODS: [Method; 3] = [Method::Backup, Method::Mirror, Method::Salvage];

#[test]
fn the_manual_says_for_each_kind_of_state_whether_backup_mirror_and_salvage_copy_it() {
    let page = page("docs/operating/disasters.md");
    for state in State::ALL {
        let cells = METHODS.map(|method| match state.copied_by(method) {
            Copied::Yes => "yes".to_owned(),
            Copied::With(flag) => format!("`{flag}`"),
            Copied::No => "no".to_owned(),
        });
        let row = format!("| {} | {} |", state.name(), cells.join(" | "));
        assert!(page.contains(&row), "the table in disasters.md lacks the row {row}");
    }
}

#[test]
fn backup_restore_mirror_and_salvage_name_exactly_the_state_that_they_do_not_copy() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    let run = |cluster, commands: &str| typed(cluster, source.user().home(), commands).ok().err;
    let backup = run(&source, "quorate topic create orders; quorate backup create b");
    let running = copy.background(&mirror(&source), "log");
    wait_for_sync(&copy, "orders");
    drop(running);
    let mirrored = std::fs::read_to_string(copy.user().home().join("log")).unwrap();
    let promotion = run(&copy, "quorate mirror promote orders; quorate topic delete orders");
    let restore = run(&copy, "quorate restore b; quorate topic delete orders");
    let salvage =
        run(&source, &format!("quorate dev kill 1; quorate backup salvage s --from {}", source.data_dir(1).display()));
    for (method, output) in [
        (Method::Backup, backup),
        (Method::Backup, restore),
        (Method::Mirror, mirrored),
        (Method::Mirror, promotion),
        (Method::Salvage, salvage),
        (Method::Salvage, run(&copy, "quorate restore s")),
    ] {
        let line = output.lines().find_map(|line| line.strip_prefix("not copied: ")).unwrap_or_default();
        for state in State::ALL {
            let is_named = line.split("; ").any(|name| name == state.name());
            assert_eq!(is_named, state.copied_by(method) != Copied::Yes, "{state:?} in {output}");
        }
    }
}
