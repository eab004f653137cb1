//! Choosing the leader of a test's cluster.

use crate::client::with_client;
use crate::support::{Cluster, wait_for};
use narad_core::ids::{NodeId, NodeIncarnation};
use narad_wire::pool::PeerPool;

/// Has the leader transfer its leadership to this node.
///
/// Ending leaders until this node wins may never succeed. A stopping leader picks the first other
/// voter, and after a kill, a voter that drew a long election timeout can lose every time.
pub(crate) fn hand_lead_to(cluster: &mut Cluster, id: &str) {
    wait_for("it leads", || {
        let leader = cluster.leader();
        if leader == id {
            return Some(());
        }

        let addr = cluster.node(&leader).addr();
        let id = id.to_owned();
        with_client(Vec::new(), move |_| async move {
            let pool = PeerPool::for_control_plane(NodeId("test".into()), NodeIncarnation(1));
            let peer = pool.peer(&NodeId(leader), &addr).await.unwrap();
            let mut call = peer.transfer_leader_request();
            call.get().set_to(&id);
            call.send().promise.await.unwrap();
        });
        None
    });
}
