//! The client's admin queries and commands for topics, members and partition moves.
//!
//! Invariants: a query is retried on another node when one does not respond; a command is not
//! retried if it may have taken effect.

use super::handle::Client;
use super::handle::answer;
use super::settings_check::{differing_settings, node_info};
use crate::convert::{check, read_even_out, read_loss, read_topic, write_settings_view};
use crate::error::{ErrorCode, Subcode, WireError};
use crate::rpc::call_on;
use crate::runtime::Runtime;
use crate::view::{
    EvenOutView, FarewellView, LocationView, LossView, MembersView, MovesView, NodeView, PlanView,
    Retention, Settings, TopicView,
};
use crate::{read_fields, read_plan};
use narad_core::ids::{ClusterId, PartitionIndex, RecoveryId};

impl<R: Runtime> Client<R> {
    /// The id, version and limits of the node that serves this call.
    pub async fn info(&self) -> Result<NodeView, WireError> {
        self.call_idempotent(async |node, _, time| node_info(self.runtime(), &node, time).await)
            .await
    }

    /// Creates a topic. Its partitions avoid the nodes of `parent`, but it gets none of the
    /// parent's records; for that, see [`Client::create_child`].
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::describe_topic`].
    pub async fn create_topic(
        &self,
        name: &str,
        partitions: u32,
        parent: Option<&str>,
        settings: &Settings,
    ) -> Result<TopicView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.create_topic_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_partitions(partitions);
            params.set_parent(parent.unwrap_or_default());
            write_settings_view(params.init_settings(), settings);
            answer!(self, time, request, |r| read_topic(r.get_topic()?))
        })
        .await
    }

    /// Creates a topic unless it exists. One that exists is returned as it is, and a warning is
    /// logged if it differs from what the call names. 0 `partitions` selects the default.
    ///
    /// # Errors
    /// `topicExists` if the topic lacks `ordered` or `replace_waiting`, which only a creation can
    /// set. After any other [`WireError`], calling again is harmless.
    pub async fn ensure_topic(
        &self,
        name: &str,
        partitions: u32,
        settings: &Settings,
    ) -> Result<TopicView, WireError> {
        let count = match partitions {
            0 => settings.default_partitions(),
            count => count,
        };
        let topic = match self.create_topic(name, count, None, settings).await {
            Err(error) if error.code() == Some(ErrorCode::TopicExists) => {
                self.describe_topic(name).await?
            }
            // The grant and the finalisation are checked before anybody looks for the topic.
            Err(WireError::Fault(fault))
                if fault.subcode() == Some(Subcode::MissingGrant)
                    || fault.code == ErrorCode::Unsupported =>
            {
                match self.describe_topic(name).await {
                    Err(error) if !error.is_transient() => return Err(WireError::Fault(fault)),
                    described => described?,
                }
            }
            created => return created,
        };

        let mut differences = differing_settings(&topic, settings, &settings.named())?;
        if partitions != 0 && partitions as usize != topic.partitions.len() {
            differences.push("partitions");
        }
        if !differences.is_empty() {
            let differences = differences.join(", ");
            tracing::warn!(
                topic = name,
                differences,
                "the topic exists, and differs from what was asked for"
            );
        }
        Ok(topic)
    }

    /// Lists all topics, without partition statistics.
    pub async fn list_topics(&self) -> Result<Vec<TopicView>, WireError> {
        self.topics(false).await
    }

    /// Lists all topics, with partition statistics from every owner that responds.
    pub async fn describe_topics(&self) -> Result<Vec<TopicView>, WireError> {
        self.topics(true).await
    }

    async fn topics(&self, figures: bool) -> Result<Vec<TopicView>, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.list_topics_request();
            request.get().set_figures(figures);
            answer!(self, time, request, |r| r
                .get_topics()?
                .iter()
                .map(read_topic)
                .collect())
        })
        .await
    }

    /// The check before salvaging the disk of `node`: whether the cluster has removed the node, and
    /// which topics exist, both confirmed by a leader. `line` is the cluster id and latest quorum
    /// replacement recorded on the disk; with it, the response also says whether the node's
    /// membership was lost in a quorum replacement.
    ///
    /// # Errors
    /// [`WireError`]; the node's status is then unknown.
    pub async fn node_removal_status(
        &self,
        node: &str,
        line: Option<(ClusterId, Option<RecoveryId>)>,
    ) -> Result<FarewellView, WireError> {
        Ok(self.farewell_with_facts(node, line).await?.0)
    }

    /// As [`Self::node_removal_status`], with the JSON of what else `narad salvage` needs.
    #[doc(hidden)]
    pub async fn farewell_with_facts(
        &self,
        node: &str,
        line: Option<(ClusterId, Option<RecoveryId>)>,
    ) -> Result<(FarewellView, String), WireError> {
        self.call_idempotent(async |to, _, time| {
            let mut request = to.farewell_request();
            request.get().set_node(node);
            if let Some((cluster, recovery)) = line {
                request.get().set_cluster(cluster.0);
                request.get().set_recovery(recovery.map_or(0, |id| id.0));
            }
            answer!(self, time, request, |r| {
                let view = read_fields!(r, FarewellView; removed, lost, cluster, topics[topic]);
                Ok((view, r.get_facts()?.to_str()?.to_owned()))
            })
        })
        .await
    }

    /// Describes one topic, with statistics for the partitions whose owners respond.
    pub async fn describe_topic(&self, name: &str) -> Result<TopicView, WireError> {
        self.preview_retention(name, Retention::default()).await
    }

    /// Confirms that the clock of the node at `addr` is correct after a jump. Returns the node's
    /// time in ms since 1970.
    pub async fn confirm_clock(&self, addr: &str) -> Result<u64, WireError> {
        let request = self.pool().node(addr).await?.confirm_clock_request();
        call_on(
            self.runtime(),
            self.options().deadline,
            request.send(),
            |r| {
                check(r.has_error(), r.get_error())?;
                Ok(r.get_time_ms())
            },
        )
        .await
    }

    /// As [`Self::describe_topic`]; each partition also says what this retention would delete.
    /// Nothing is changed.
    pub async fn preview_retention(
        &self,
        name: &str,
        retention: Retention,
    ) -> Result<TopicView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.describe_topic_request();
            request.get().set_retention_ms(retention.ms);
            request.get().set_retention_bytes(retention.bytes);
            request.get().set_name(name);
            answer!(self, time, request, |r| read_topic(r.get_topic()?))
        })
        .await
    }

    /// Deletes a topic with everything in it.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::describe_topic`].
    pub async fn delete_topic(&self, name: &str) -> Result<(), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.delete_topic_request();
            request.get().set_name(name);
            answer!(self, time, request, |r| Ok(()))
        })
        .await
    }

    /// The cluster's members and its Raft status.
    pub async fn members(&self) -> Result<MembersView, WireError> {
        let view = self
            .call_idempotent(async |node, _, time| {
                let request = node.members_request();
                answer!(self, time, request, |r| {
                    Ok(
                        read_fields!(r, MembersView; members[member], leader, term, applied, local,
                        oldest_release, awaits_finalization[], cluster, answered_by, user),
                    )
                })
            })
            .await?;

        self.known_nodes().update_members(&view.members, true);
        Ok(view)
    }

    /// Lists the running and the recently finished partition moves.
    pub async fn moves(&self) -> Result<MovesView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let request = node.moves_request();
            answer!(self, time, request, |r| {
                Ok(read_fields!(r, MovesView; moves[move], finished[move]))
            })
        })
        .await
    }

    /// The moves that the rebalance planner would start now, and what holds back the others.
    pub async fn plan(&self) -> Result<PlanView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let request = node.plan_request();
            answer!(self, time, request, |r| Ok(read_plan!(r)))
        })
        .await
    }

    /// The moves that would even out the nodes' load. Start its steps with [`Client::move_to`], and
    /// ask again with `has_begun` until there are no more.
    pub async fn plan_even_out(&self, has_begun: bool) -> Result<EvenOutView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.plan_even_out_request();
            request.get().set_has_begun(has_begun);
            answer!(self, time, request, |r| read_even_out(r.get_plan()?))
        })
        .await
    }

    /// Starts moving a partition to the node `to`, and returns the move's id.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::moves`].
    pub async fn move_to(
        &self,
        topic: &str,
        partition: PartitionIndex,
        to: &str,
    ) -> Result<u64, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.move_to_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_partition(partition.0);
            params.set_to(to);
            answer!(self, time, request, |r| Ok(r.get_move_id()))
        })
        .await
    }

    /// Cancels a running move. Costs nothing but the copy so far.
    pub async fn cancel_move(
        &self,
        topic: &str,
        partition: PartitionIndex,
    ) -> Result<(), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.cancel_move_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_partition(partition.0);
            answer!(self, time, request, |r| Ok(()))
        })
        .await
    }

    /// Drains and removes a node. `cancel` stops a drain; `dry_run` only lists the partitions that
    /// would move.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::members`].
    pub async fn decommission(
        &self,
        member: &str,
        cancel: bool,
        dry_run: bool,
    ) -> Result<PlanView, WireError> {
        self.decommission_nodes(&[member.to_owned()], cancel, dry_run)
            .await
    }

    /// As [`Client::decommission`], for all of these members or none.
    pub async fn decommission_nodes(
        &self,
        members: &[String],
        cancel: bool,
        dry_run: bool,
    ) -> Result<PlanView, WireError> {
        let op = async |node: narad_schema::client_capnp::node::Client, _, time| {
            let mut request = node.decommission_nodes_request();
            let mut params = request.get();
            params.set_nodes(members)?;
            params.set_cancel(cancel);
            params.set_dry_run(dry_run);
            answer!(self, time, request, |r| Ok(read_plan!(r; blocked[])))
        };

        if dry_run {
            self.call_idempotent(op).await
        } else {
            self.call_non_idempotent(op).await
        }
    }

    /// The fixed copy rate limit of a node in bytes/s, 0 for none; `Some` sets it first (0:
    /// unlimited).
    pub async fn throttle(&self, set_bytes_per_s: Option<u64>) -> Result<u64, WireError> {
        let set = set_bytes_per_s.map(|rate| (rate, false));
        Ok(self.copy_limit(set).await?.0)
    }

    /// The throttle on partition moves: a rate in bytes/s (0: no fixed limit), and whether each
    /// node adapts it to its own produce latency. `Some` sets it first.
    pub async fn copy_limit(&self, set: Option<(u64, bool)>) -> Result<(u64, bool), WireError> {
        let (bytes_per_s, adaptive, _) = self.call_throttle(set).await?;
        Ok((bytes_per_s, adaptive))
    }

    /// The fixed copy rate limit in bytes/s (0: none), and the move id above which moves have begun
    /// under the present throttle.
    pub async fn copy_limit_since(&self) -> Result<(u64, u64), WireError> {
        let (bytes_per_s, _, since_move_id) = self.call_throttle(None).await?;
        Ok((bytes_per_s, since_move_id))
    }

    async fn call_throttle(&self, set: Option<(u64, bool)>) -> Result<(u64, bool, u64), WireError> {
        let op = async |node: narad_schema::client_capnp::node::Client, _, time| {
            let mut request = node.throttle_request();
            let mut params = request.get();
            let (rate, adaptive) = set.unwrap_or_default();
            params.set_bytes_per_s(rate);
            params.set_adaptive(adaptive);
            params.set_set(set.is_some());
            answer!(self, time, request, |r| Ok((
                r.get_bytes_per_s(),
                r.get_adaptive(),
                r.get_since_move_id()
            )))
        };
        match set {
            Some(_) => self.call_non_idempotent(op).await,
            None => self.call_idempotent(op).await,
        }
    }

    /// Whether rebalancing is paused; `Some` sets it first. Running moves go on.
    pub async fn pause_rebalance(&self, set: Option<bool>) -> Result<bool, WireError> {
        let op = async |node: narad_schema::client_capnp::node::Client, _, time| {
            let mut request = node.pause_rebalance_request();
            let mut params = request.get();
            params.set_paused(set.unwrap_or(false));
            params.set_set(set.is_some());
            answer!(self, time, request, |r| Ok(r.get_paused()))
        };
        match set {
            Some(_) => self.call_non_idempotent(op).await,
            None => self.call_idempotent(op).await,
        }
    }

    /// Lists the data lost by permanently removing a dead node. With `accept_loss` the node is
    /// removed, and the returned flag says so. `deaths` is [`LossView::deaths`] of the list being
    /// accepted; 0 accepts the current list.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::members`].
    pub async fn forget(
        &self,
        member: &str,
        accept_loss: bool,
        deaths: u64,
    ) -> Result<(LossView, bool), WireError> {
        let op = async |node: narad_schema::client_capnp::node::Client, _, time| {
            let mut request = node.forget_request();
            let mut params = request.get();
            params.set_node(member);
            params.set_accept_loss(accept_loss);
            params.set_deaths(deaths);
            answer!(self, time, request, |r| Ok((
                read_loss(r.get_loss()?)?,
                r.get_done()
            )))
        };
        if accept_loss {
            self.call_non_idempotent(op).await
        } else {
            self.call_idempotent(op).await
        }
    }

    /// Where a topic's partitions are, from the asked node's metadata.
    pub async fn locate(&self, topic: &str) -> Result<LocationView, WireError> {
        Ok(self.locate_with_avoided(topic).await?.0)
    }

    pub(super) async fn locate_with_avoided(
        &self,
        topic: &str,
    ) -> Result<(LocationView, Vec<String>), WireError> {
        let (view, avoided) = self
            .call_idempotent(async |node, _, time| {
                super::calls::locate_with_avoided(self.runtime(), &node, time, topic).await
            })
            .await?;
        self.known_nodes().update_members(&view.nodes, false);
        Ok((view, avoided))
    }
}
