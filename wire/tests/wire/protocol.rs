//! Both message loops, message by message.

mod fuzz;
mod rig;

use capnp_rpc::rpc_capnp::exception::Type;
use futures::FutureExt;
use narad_wire::rpc::{GOODBYE, Link, MemoryShare, Retire};
use narad_wire::runtime::Tokio;
use rand::prelude::{Rng, SeedableRng, SmallRng};
use rig::Method::{Consume, Info, Login, Poll};
use rig::Said::{Abort, Canceled, Exception, Results, Unimplemented};
use rig::Target::{Bootstrap, Export, SessionOf};
use rig::{End, Rig, Task};

#[test]
fn seeded_clients_see_what_the_library_answers_and_damage_ends_only_a_connection() {
    for seed in 0..300 {
        fuzz::check(&SmallRng::seed_from_u64(seed).random::<[u8; 240]>());
    }
}

#[test]
fn calls_on_a_login_start_in_order_before_later_ones_and_share_a_write() {
    let mut rig = Rig::new(false);
    rig.call(9, Bootstrap, Login("a"))
        .call(5, SessionOf(9), Consume);
    assert_eq!(rig.call(3, SessionOf(9), Consume).hear(), []);
    assert_eq!(
        rig.open_gate().call(1, SessionOf(9), Consume).hear().len(),
        4
    );
    assert_eq!(
        rig.world.started.take(),
        [5, 3, 1].map(|tag| ("a".into(), tag))
    );
    assert_eq!(rig.end.0.borrow().writes.len(), 2);
}

#[test]
fn calls_on_a_failed_login_fail_however_long_their_chain() {
    const CHAIN: u32 = 30_000;
    let mut rig = Rig::new(false);
    rig.call(1, Bootstrap, Login(""));
    for id in 2..CHAIN {
        rig.call(id, SessionOf(id - 1), Consume);
    }
    assert_eq!(rig.hear(), []);
    let heard = rig.open_gate().call(CHAIN, SessionOf(1), Consume).hear();
    assert!(heard.into_iter().skip(1).eq((2..=CHAIN).map(Exception)));
    assert_eq!(rig.call(1, SessionOf(1), Consume).hear(), [Exception(1)]);
    assert_eq!(rig.world.started.take(), []);
}

#[test]
fn an_early_finish_cancels_unless_a_call_is_pipelined() {
    let mut rig = Rig::new(false);
    assert_eq!(
        rig.call(1, Bootstrap, Poll).finish(1, true).hear(),
        [Canceled(1)]
    );
    assert_eq!(rig.finish(1, true).finish(77, true).open_gate().hear(), []);
    rig.call(1, Bootstrap, Login("a"))
        .call(2, SessionOf(1), Info)
        .call(3, SessionOf(1), Consume);
    assert_eq!(rig.finish(1, true).finish(3, true).hear(), []);
    assert_eq!(
        rig.open_gate().hear(),
        [Canceled(1), Results(2, None), Canceled(3)]
    );
    assert_eq!(rig.world.started.take().len(), 1);
}

#[test]
fn a_receipt_is_charged_until_finish_and_release_and_is_lost_with_its_line() {
    let mut rig = Rig::new(false);
    let world = rig.world.clone();
    let before = world.line.held_bytes(MemoryShare::Answers);
    rig.call(1, Bootstrap, Consume)
        .call(2, Bootstrap, Consume)
        .finish(1, false)
        .release(2)
        .hear();
    assert_eq!(world.receipts.get(), 2);
    rig.finish(2, false).hear();
    assert!(world.line.held_bytes(MemoryShare::Answers) > before);
    rig.release(1).hear();
    assert_eq!(world.line.held_bytes(MemoryShare::Answers), before);
    rig.call(1, Bootstrap, Consume).hear();
    drop(rig);
    assert_eq!((world.receipts.get(), world.lost.get()), (0, 1));
}

#[test]
fn a_retired_receipt_costs_nothing_and_may_still_be_finished_released_and_called() {
    for (is_finished, when, is_dropped) in [
        (true, Retire::Now, true),
        (true, Retire::IfFinished, true),
        (false, Retire::Now, true),
        (false, Retire::IfFinished, false),
    ] {
        let mut rig = Rig::new(false);
        let world = rig.world.clone();
        let before = world.line.held_bytes(MemoryShare::Answers);

        rig.call(1, Bootstrap, Consume).hear();
        if is_finished {
            rig.finish(1, false).hear();
        }

        world
            .line
            .retire_capability(world.last_receipt.take().unwrap(), when);
        assert_eq!(rig.hear(), []);
        let is_free = world.line.held_bytes(MemoryShare::Answers) == before;
        assert_eq!(
            (world.receipts.get() == 0, is_free),
            (is_dropped, is_dropped)
        );

        assert_eq!(rig.call(2, Export(1), Info).hear(), [Exception(2)]);
        rig.finish(1, false).release(1).call(1, Bootstrap, Consume);
        assert_eq!(rig.hear(), [Results(1, Some(2))]);
        assert_eq!((world.receipts.get(), world.lost.get()), (1, 0));
    }
}

#[test]
fn bootstraps_share_one_export_that_counts_its_references() {
    let mut rig = Rig::new(false);
    let before = rig.world.line.held_bytes(MemoryShare::Answers);
    for _ in 0..3 {
        rig.send(|root| root.init_bootstrap().set_question_id(1));
        assert_eq!(rig.finish(1, false).hear(), [Results(1, Some(0))]);
    }
    assert_eq!(rig.world.line.held_bytes(MemoryShare::Answers), before);
    rig.send(|root| root.init_release().set_reference_count(3));
    assert_eq!(rig.call(1, Export(0), Info).hear(), [Results(1, None)]);
    assert_eq!(
        rig.release(0).call(2, Export(0), Info).hear(),
        [Exception(2)]
    );
}

#[test]
fn only_an_abort_of_the_type_disconnected_confirms_answers() {
    for kind in [
        Type::Disconnected,
        Type::Failed,
        Type::Overloaded,
        Type::Unimplemented,
    ] {
        let mut rig = Rig::new(false);
        rig.call(1, Bootstrap, Consume).call(2, Bootstrap, Consume);
        rig.finish(2, false).send(|root| {
            let mut abort = root.init_abort();
            abort.set_type(kind);
            abort.set_reason("client requested disconnect");
        });
        rig.hear();
        let lost = if kind == Type::Disconnected { 0 } else { 2 };
        assert_eq!((rig.world.receipts.get(), rig.world.lost.get()), (0, lost));
    }
}

#[test]
fn a_call_beyond_the_bytes_of_a_stranger_waits_for_the_outcome_of_the_login() {
    for user in ["a", ""] {
        let mut rig = Rig::new(false);
        rig.call(1, Bootstrap, Login(user));
        rig.world
            .line
            .set_unauthenticated_byte_limit(Some(rig.sent.len()));
        assert_eq!(rig.call(2, SessionOf(1), Info).hear(), []);
        match (user, &rig.open_gate().hear()[..]) {
            ("a", [Results(1, Some(_)), Results(2, None)]) | ("", [Results(1, None), Abort(_)]) => {
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_call_whose_results_are_to_go_elsewhere_fails_alone() {
    let mut rig = Rig::new(false);
    rig.send(|root| {
        let mut call = root.init_call();
        call.set_question_id(1);
        call.init_send_results_to().set_yourself(());
    });
    assert_eq!(
        rig.call(2, Bootstrap, Info).hear(),
        [Exception(1), Results(2, None)]
    );
}

#[test]
fn the_goodbye_waits_for_queued_calls() {
    let mut rig = Rig::new(false);
    rig.call(1, Bootstrap, Login("a"))
        .call(2, SessionOf(1), Poll)
        .hear();
    rig.world.line.say_goodbye();
    assert_eq!(rig.open_gate().hear(), [Results(1, Some(1))]);
    let last = rig.open_gate().call(3, Bootstrap, Consume).hear();
    assert_eq!(last, [Results(2, Some(2)), Abort(GOODBYE.into())]);
    assert_eq!(rig.world.started.take().len(), 1);
}

#[test]
fn an_unknown_message_is_echoed_and_a_forbidden_one_loses_the_receipts() {
    let forbidden: [fn(&mut Rig) -> &mut Rig; 4] = [
        |rig| rig.call(1, Bootstrap, Info),
        |rig| rig.call(2, Export(7), Info),
        |rig| rig.release(7),
        |rig| {
            rig.send(|root| {
                root.init_obsolete_save()
                    .initn_as::<capnp::data::Builder<'_>>(4_096)
                    .fill(1)
            })
        },
    ];
    for send in forbidden {
        let mut rig = Rig::new(false);
        rig.call(1, Bootstrap, Consume)
            .send(|root| root.init_join().set_question_id(2));
        assert_eq!(rig.hear(), [Results(1, Some(1)), Unimplemented]);
        assert!(matches!(send(&mut rig).hear()[..], [Abort(_)]));
        assert_eq!(rig.world.lost.get(), 1);
    }
}

#[test]
fn our_client_pipelines_cancels_and_releases_at_either_server() {
    for is_library in [false, true] {
        let mut rig = Rig::silent(is_library);
        let end = End::default();
        let (link, driver) = Link::over(Tokio, end.clone());
        let mut driver = Task::new(driver);
        let world = rig.world.clone();

        // Returns the client's writes.
        let mut exchange = || {
            driver.run();
            let writes = std::mem::take(&mut end.0.borrow_mut().writes);
            rig.end.feed(&writes.concat());
            rig.server.run();
            end.feed(&std::mem::take(&mut rig.end.0.borrow_mut().writes).concat());
            driver.run();
            writes.len()
        };

        let mut login = link.node().login_request();
        login.get().set_user("a");
        let session = login.send().pipeline.get_session();
        let leased = session.consume_request().send().promise;
        // The Return of a cancelled call is not taken for that of the next.
        drop(link.node().login_request().send());
        let info = link.node().info_request().send().promise;
        assert_eq!(exchange(), 1);
        info.now_or_never().unwrap().unwrap();

        world.gate.notify_waiters();
        exchange();
        let leased = leased.now_or_never().unwrap().unwrap();
        let receipt = leased.get().unwrap().get_receipt().unwrap();
        drop(leased);
        assert_eq!((exchange(), world.receipts.get()), (0, 1));

        drop(receipt);
        assert_eq!((exchange(), world.receipts.get()), (1, 0));
        assert_eq!(world.started.take()[0].0, "a");
    }
}
