#!/usr/bin/env bash
# Builds for other systems and processors. Sourced after lib.sh.

CROSS="$(realpath -m "$TARGET_DIR/cross")"

# cross_cargo TARGET COMMAND ARG...: Cargo's build or check for that target, with its results in $CROSS/TARGET.
cross_cargo() {
  local target="$1" flags=()
  ensure_build_tools

  if [[ ! -d "$(rustc --print target-libdir --target "$target")" ]] &&
    ! { have rustup && rustup target add "$target" </dev/null &>/dev/null; }; then
    build_standard_library "$target" "$2"
    flags=(--config "target.$target.rustflags = ['--sysroot', '$CROSS/sysroot']")
  fi
  (cd "$ROOT" && compile "$2" --locked --target "$target" --target-dir "$CROSS" "${flags[@]}" "${@:3}")
}

# build_standard_library TARGET COMMAND: for a machine whose rustup cannot fetch it. A check needs only its metadata.
build_standard_library() {
  local target="$1" version libraries="$CROSS/sysroot/lib/rustlib/$1/lib"
  version="$(rustc --version | cut -d ' ' -f 2)"
  [[ "$(cat "$libraries/complete" 2>/dev/null)" != "$version" ]] || return 0

  local sources="$CROSS/rust-src-$version"
  if [[ ! -d "$sources/lib" ]]; then
    have micromamba && micromamba create --quiet --yes --prefix "$sources" --channel conda-forge --no-deps \
      "rust-src=$version" >/dev/null ||
      skip "Rust's library for $target is missing; neither rustup has it, nor micromamba its sources"
  fi

  say "compiling Rust's library for $target"
  rm -rf -- "$libraries" "$CROSS/std"
  # Only this build may use unstable features. Narad's own stays what a user's would be.
  (cd / && RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zforce-unstable-if-unmarked compile "$2" --quiet --release --target "$target" \
    --manifest-path "$sources/lib/rustlib/src/rust/library/std/Cargo.toml" --features panic-unwind --target-dir "$CROSS/std")

  mkdir -p "$libraries"
  find "$CROSS/std/$target/release/deps" -name 'lib*.r*' -exec cp -t "$libraries" {} +
  printf '%s\n' "$version" >"$libraries/complete"
}
