#!/usr/bin/env bash
# Cargo compiles this workspace's crates through this script (.cargo/config.toml), for settings of debug builds that a
# profile cannot express. Release builds pass unchanged. Dash would drop Cargo's variables that have a hyphen.
[[ " $* " == *" opt-level="[12z]" "* ]] || exec "$@"
[[ " $* " == *" debug-assertions=on "* || " $* " == *" overflow-checks=on "* ]] || exec "$@"
[[ " $* " != *" linker-plugin-lto "* ]] || exec "$@"
units=4
case "$CARGO_PKG_NAME: $* " in
# These tests explore millions of states.
narad-core:*" --test "*) set -- "$@" -C opt-level=z ;;
narad-core:* | narad-sim:*) units=1 ;;
# Other tests mostly wait, so optimising them as their package is costs minutes and gains nothing.
*" --test "* | *" wire/examples/"*) set -- "$@" -C opt-level=0 ;;
esac
# Each unit compiles its own copy of inlined functions. Only an incremental build gains from many units.
[[ " $* " == *" incremental="* ]] || set -- "$@" -C "codegen-units=$units"
# This saves a second pass of the optimiser. Set in the profile, it makes Cargo rebuild dependencies for each choice of targets.
exec "$@" -C lto=off
