#!/usr/bin/env bash
# Cargo compiles this workspace's crates through this script (.cargo/config.toml), for two settings of debug builds that a
# profile cannot express. Release builds pass unchanged. Dash would drop Cargo's variables that have a hyphen.
case " $* " in
*" opt-level=3 "*) exec "$@" ;;
# Each unit compiles its own copy of inlined functions. Only an incremental build gains from many units.
*" incremental="* | *" codegen-units="*) ;;
*" opt-level=2 "*) set -- "$@" -C codegen-units=1 ;;
*" opt-level=1 "*) set -- "$@" -C codegen-units=4 ;;
esac
case "$CARGO_PKG_NAME: $* " in
# Their tests explore millions of states.
narad-core:* | narad-sim:*) ;;
# Other tests mostly wait, so optimising them as their package is costs minutes and gains nothing.
*" --test "*) set -- "$@" -C opt-level=0 ;;
esac
exec "$@"
