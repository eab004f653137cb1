//! Security metrics: connections without TLS, denied calls and certificate expiry.

use super::declare::declare;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

type Labelled = Family<[(&'static str, &'static str); 1], Counter>;

declare! {
    /// The TLS and authorisation metrics. Clones share the values.
    #[derive(Clone, Debug)]
    pub struct AccessMetrics {
        /// Connections in clear text while TLS is optional or required
        pub(crate) clear_text: Labelled = "clear_text_connections";
        /// TLS handshakes that were refused
        pub(crate) failed_handshakes: Labelled = "failed_handshakes";
        /// Calls and logins that were refused, or would be with access required
        pub denied: Labelled = "denied_calls";
        /// When the first certificate of this node's chain expires, the authority included, since
        /// 1970; 0 without one
        pub certificate_expiry: Gauge = "certificate_expiry_seconds";
    }
}
