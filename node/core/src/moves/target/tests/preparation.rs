//! What is written while the target prepares its handoff.

use super::*;

const MIB: u64 = 1 << 20;

/// Ends a pass up to `len`, after which the source has no more.
fn converge(w: &mut Worker, len: u64, write_bytes_per_s: u64) {
    assert_eq!(w.copied(len), InboundMoveEffect::RefreshSource);

    let next = w.one(InboundMoveInput::Refreshed {
        manifest: source(len),
        write_bytes_per_s,
    });
    assert!(matches!(next, InboundMoveEffect::PrepareInstall { .. }));
}

#[test]
fn a_slow_preparation_leads_back_to_the_catch_up_a_few_times() {
    for (ms, write_bytes_per_s, expected) in [
        (10, 12 * MIB, 0),
        (900, 0, 0),
        (900, 12 * MIB, 3),
        (7_000, 0, 1),
    ] {
        let mut w = Worker::begun();
        w.opened(100);
        converge(&mut w, 100, write_bytes_per_s);

        let looks = (1..10).take_while(|look| {
            let prepared = InboundMoveInput::InstallPrepared { us: ms * 1_000 };
            if w.one(prepared) != InboundMoveEffect::RefreshSource {
                return false;
            }

            let pass = w.refreshed(look * 29 * MIB);
            assert!(matches!(pass, InboundMoveEffect::CopyRanges { .. }));
            converge(&mut w, look * 29 * MIB, write_bytes_per_s);
            true
        });
        assert_eq!(looks.count(), expected, "{ms} ms");
        assert_eq!(w.0.progress().phase, MovePhase::Freezing);
    }
}

#[test]
fn a_move_that_freezes_with_a_long_tail_has_not_converged() {
    for (tail, is_converged) in [(4 * MIB, true), (4 * MIB + 1, false)] {
        let mut w = Worker::freezing();
        w.one(InboundMoveInput::Frozen {
            capture: source(100 + tail),
        });

        assert_eq!(w.0.progress().converged, Some(is_converged));
    }
}
