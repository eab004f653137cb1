//! Members that are registered with a release that is too old for this one.

use super::*;
use alloc::vec::Vec;

fn world_with(old_version: &str) -> World {
    let mut world = World::new(0);
    world.done(member(1, "0.21.0"));
    world.done(member(2, old_version));
    world
}

#[test]
fn an_old_member_holds_a_start_back_only_while_it_is_alive() {
    let mut world = world_with("0.20.9");
    assert_eq!(world.state.living_member_too_old().unwrap().id, node(2));

    world.kill(2);
    assert!(world.state.living_member_too_old().is_none());
}

#[test]
fn only_the_process_that_has_registered_the_old_release_is_too_old() {
    let state = world_with("0.12.0").state;
    let is_too_old = |number, process| {
        let found = state.process_too_old(&node(number), NodeIncarnation(process));
        found.is_some()
    };

    assert!(is_too_old(2, 200));
    assert!(!is_too_old(2, 201));
    assert!(!is_too_old(1, 100));
}

#[test]
fn a_command_is_held_back_by_name_exactly_when_apply_would_refuse_it() {
    for version in ["0.5.0", "0.6.0", "0.11.0", "0.12.0"] {
        let mut world = world_with(version);
        let topic = world.topic("t", 1, None);
        world.kill(2);

        let purged = Vec::new();
        for command in [
            Command::AllowExtras,
            Command::AllowCompaction,
            Command::ForgetIds { topic, purged },
        ] {
            let named = world.state.check_not_held_back(&command).err();
            let is_refused = matches!(world.apply(&command), Reply::Refused { .. });

            let expected = format!("this is held back by n2 ({version}); upgrade or forget it");
            let expected = is_refused.then_some(Refusal::Conflict { detail: expected });
            assert_eq!(named, expected, "{command:?}");
        }
    }
}
