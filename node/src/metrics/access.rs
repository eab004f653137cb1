//! Who still comes without TLS or a login, and when the certificate ends.

use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;

type Labelled = Family<[(&'static str, &'static str); 1], Counter>;

/// See the file. Clones share the values.
#[derive(Clone, Debug, Default)]
pub struct AccessMetrics {
    pub(crate) clear_text: Labelled,
    pub(crate) failed_handshakes: Labelled,
    pub(crate) denied: Labelled,
    pub(crate) certificate_expiry: Gauge,
}

impl AccessMetrics {
    pub(super) fn register(&self, r: &mut Registry) {
        r.register(
            "clear_text_connections",
            "Connections in clear text while TLS is optional or required",
            self.clear_text.clone(),
        );
        r.register(
            "failed_handshakes",
            "TLS handshakes that were refused",
            self.failed_handshakes.clone(),
        );
        r.register(
            "denied_calls",
            "Calls and logins that were refused, or would be with access required",
            self.denied.clone(),
        );
        r.register(
            "certificate_expiry_seconds",
            "When the first certificate of this node's chain expires, the authority included, since 1970; 0 without one",
            self.certificate_expiry.clone(),
        );
    }
}
