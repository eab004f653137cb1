//! Names that earlier releases exported still compile at their old paths.
#![expect(unused_imports, reason = "importing a name is the test")]

use narad_wire::bulk::{Published};
use narad_wire::client::{Worked, Spreader};
use narad_wire::limits::{OWED_MAX_BYTES, ROOM_MAX_BYTES, UNFINISHED_MAX_BYTES, UNFINISHED_AHEAD_BYTES, POOL_YOUNG_MS, SPREAD_REST_MS, SPREAD_REACH_MS, CONSUMER_LOOK_MS, CONSUMER_AHEAD_PART, WORKER_ACK_DETOURS, WORKER_DOUBT_MS, WORKER_DOUBT_BACKOFF_MS, WORKER_DOUBT_LAST_MS, WORKER_TRIAL_MS, WORKER_TRIALS_MAX, WORKER_BLAMED_MAX};
use narad_wire::rpc::{OwnDispatch, Line, Watched, records_room, deliveries_room, outcomes_room, with_room, Share, Account, Charge};
use narad_wire::runtime::{Behind, stand, short_slices};
use narad_wire::text::{Wide};
use narad_wire::tls::{Unfit};
use narad_wire::view::{HoldView};
use narad_wire::client::{Client, FullRecord};
use narad_wire::{pool::PeerPool, runtime::Glommio, tls::Certificates, view::MemberView};

#[test]
fn renamed_methods_keep_their_old_names() {
type Local = Client<Glommio>;
let _ = (Local::farewell, Local::hand_over, Local::hand_over_full);
let _ = (Local::spreader, PeerPool::of_control);
let _ = (Certificates::can_call, MemberView::holds_back);
let _ = (FullRecord::renewed, FullRecord::with_story, FullRecord::returned);
let _ = (Line::room, Line::take, Line::try_take, Line::set_arriving);
let line = Line::default();
line.allow(Some(3));
line.owe(5);
assert_eq!((line.allowance(), line.owed()), (Some(3), 5));
}
