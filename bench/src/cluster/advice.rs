//! The one change that would speed up moves most.

use super::pairs::{self, Pair};
use narad_core::moves::bottleneck::Bottleneck;
use narad_text::units::format_rate;

/// Pairs that differ by less than this factor are as fast as each other, given the noise of a run.
const SAME_WITHIN: f64 = 1.5;

/// Every drain but one sends to the slowest pair's target, so that pair is the one to improve,
/// unless the cluster's fixed `throttle` is slower still.
pub(super) fn most_helpful(pairs: &[Pair], throttle: Option<u64>) -> String {
    let slowest = pairs::slowest(pairs);
    let Pair { from, to, .. } = slowest;
    let rate = format_rate(slowest.bytes_per_s);

    if let Some(limit) = throttle.filter(|limit| *limit < slowest.bytes_per_s) {
        let limit = format_rate(limit);
        return format!(
            "Raise the throttle. It allows {limit}, and even the slowest pair copies {rate}. \
             Use narad cluster throttle adaptive, or a higher rate."
        );
    }

    let change = match slowest.bottleneck {
        Some(Bottleneck::Link) => format!(
            "Speed up the link from {from} to {to}, which carries {rate}. If the link is rated \
             for more, raise net.ipv4.tcp_rmem and tcp_wmem on both nodes."
        ),
        Some(Bottleneck::SourceDisk) => format!(
            "Speed up the disk of {from}, whose reads hold its moves to {rate}. Look for other \
             readers of that disk, or use a faster one."
        ),
        Some(Bottleneck::TargetDisk) => format!(
            "Speed up the disk of {to}, whose writes hold moves from {from} to {rate}. Look for \
             other writers of that disk, or use a faster one."
        ),
        Some(Bottleneck::Processor) => format!(
            "Give {from} and {to} more cores, and raise the setting movers. Their processors hold \
             a move to {rate}."
        ),
        // The benchmark has lifted the cluster's throttle, so this is the share of a busy disk.
        Some(Bottleneck::Throttle) => format!(
            "Take load off {from} and {to}. One of their disks is saturated, and leaves a move \
             only {rate}."
        ),
        _ => {
            return "None shows. The copies were too short to have a bottleneck; run this on one \
                    of the nodes, where it can write more."
                .into();
        }
    };

    let same_bytes_per_s = slowest.bytes_per_s as f64 * SAME_WITHIN;
    let is_alike = |pair: &Pair| (pair.bytes_per_s as f64) < same_bytes_per_s;
    match pairs.iter().all(is_alike) {
        true => change + " All pairs are about as fast, so change the other nodes too.",
        false => change,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring() -> [Pair; 2] {
        let pair = |from: &str, to: &str, mib_per_s: u64, bottleneck| Pair {
            from: from.into(),
            to: to.into(),
            bytes_per_s: mib_per_s << 20,
            bottleneck: Some(bottleneck),
            ..Pair::default()
        };
        [
            pair("n1", "n2", 800, Bottleneck::TargetDisk),
            pair("n2", "n1", 24, Bottleneck::Link),
        ]
    }

    #[test]
    fn the_slowest_pair_is_blamed() {
        for throttle in [None, Some(100 << 20)] {
            let advice = most_helpful(&ring(), throttle);
            assert!(advice.contains("the link from n2 to n1"), "{advice}");
        }
    }

    #[test]
    fn no_node_is_singled_out_among_equals() {
        let mut pairs = ring();
        assert!(!most_helpful(&pairs, None).contains("other nodes too"));

        pairs[0].bytes_per_s = 25 << 20;
        assert!(most_helpful(&pairs, None).contains("other nodes too"));
    }

    #[test]
    fn a_throttle_below_every_pair_is_blamed_first() {
        let advice = most_helpful(&ring(), Some(10 << 20));
        assert!(advice.starts_with("Raise the throttle"), "{advice}");
    }
}
