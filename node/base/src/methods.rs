//! Generates the methods of a Cap'n Proto server from a list of handlers.
//!
//! A handler's fault goes into the result's `error` field, so no call ends its connection.

pub use pastey::paste;

/// The result of an RPC handler. `Ok` means that it has filled in the response.
pub type RpcResult = Result<(), narad_wire::error::WireFault>;

/// Each `method => handler` calls `handler(&server, params, &mut results)`. `[Label]` counts the
/// call in the metrics. Such a handler must write its results whenever it succeeds. After
/// `through function`, handlers get `&function(server)` instead, which is made anew for each call.
#[macro_export]
macro_rules! methods {
    ($interface:ident: $($methods:tt)*) => {
        $crate::methods! { $interface through std::convert::identity: $($methods)* }
    };
    ($interface:ident through $begin:path:
        $($method:ident $([$call:ident])? => $handler:path,)*
    ) => {
        $crate::methods::paste! { $(
            async fn $method(
                self: std::rc::Rc<Self>,
                params: $interface::[<$method:camel Params>],
                mut results: $interface::[<$method:camel Results>],
            ) -> Result<(), capnp::Error> {
                let server = $begin(self);
                let handled = $handler(&server, params, &mut results).await;
                $(
                    server.ctx().metrics.count_call($crate::metrics::Call::$call, &handled);
                    if handled.is_ok() {
                        return Ok(());
                    }
                )?

                // This allocates results that are empty, too. capnp-es cannot read fields through a
                // null pointer.
                let answer = results.get();
                if let Err(fault) = handled {
                    narad_wire::convert::write_fault(answer.init_error(), &fault);
                }
                Ok(())
            }
        )* }
    };
}
