//! Names that earlier releases exported still compile at their old paths.
#![expect(unused_imports, reason = "importing a name is the test")]

use narad_wire::bulk::Published;
use narad_wire::client::{Client, FullRecord};
use narad_wire::client::{Spreader, Worked};
use narad_wire::limits::{
    BULK_LATE_US, BULK_REFUSE_MS, CLIENT_REACH_MS, CONSUMER_AHEAD_PART, CONSUMER_LOOK_MS,
    EXPORT_COST_BYTES, LOCATE_SPREAD_AGE_MS, MESSAGE_FRAME_BYTES, OWED_MAX_BYTES, POOL_YOUNG_MS,
    ROOM_MAX_BYTES, SETTLE_REPEAT_MS, SETTLES_REPEATED_MAX, SPREAD_REACH_MS, SPREAD_REST_MS,
    UNFINISHED_AHEAD_BYTES, UNFINISHED_MAX_BYTES, WORKER_ACK_DETOURS, WORKER_BLAMED_MAX,
    WORKER_DOUBT_BACKOFF_MS, WORKER_DOUBT_LAST_MS, WORKER_DOUBT_MS, WORKER_EXTEND_MAX_MS,
    WORKER_EXTENSIONS, WORKER_LOOKUP_MS, WORKER_TRIAL_MS, WORKER_TRIALS_MAX,
};
use narad_wire::rpc::{
    Account, Charge, Line, OwnDispatch, Share, Watched, deliveries_room, outcomes_room,
    records_room, with_room,
};
use narad_wire::runtime::{Behind, short_slices, stand};
use narad_wire::tls::Unfit;
use narad_wire::view::HoldView;
use narad_wire::{pool::PeerPool, runtime::Glommio, tls::Certificates, view::MemberView};

#[test]
fn renamed_methods_keep_their_old_names() {
    type Local = Client<Glommio>;
    let _ = (Local::farewell, Local::hand_over, Local::hand_over_full);
    let _ = (Local::spreader, PeerPool::of_control);
    let _ = (Certificates::can_call, MemberView::holds_back);
    let _ = (
        FullRecord::renewed,
        FullRecord::with_story,
        FullRecord::returned,
    );
    let _ = (Line::room, Line::take, Line::try_take, Line::set_arriving);
    let line = Line::default();
    line.allow(Some(3));
    line.owe(5);
    assert_eq!((line.allowance(), line.owed()), (Some(3), 5));
}
