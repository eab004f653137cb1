//! The MD5 of a batch's bodies, which SQS states in every answer to a send or receive.
//!
//! One MD5 is a chain of steps that each wait for the last, and so is the largest cost of a batch.
//! So the bodies go through the steps side by side, in arrays that the compiler turns into vectors.

use crate::text::hex;
use md5::{Digest, Md5};
use std::array::from_fn;
use std::sync::LazyLock;

/// A batch has ten bodies, and the narrowest vectors have four words.
const LANES: usize = 12;
/// A block in all lanes takes as long as about so many blocks one after the other.
const LANES_COST_BLOCKS: usize = 4;
const BLOCK_BYTES: usize = 64;
const START: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];

/// The constant of each step, as RFC 1321 defines it.
static SINES: LazyLock<[u32; 64]> =
    LazyLock::new(|| from_fn(|step| ((step as f64 + 1.0).sin().abs() * 2f64.powi(32)) as u32));

type Words = [u32; LANES];

/// The digest of each body, in hexadecimal.
pub fn of_bodies(bodies: &[impl AsRef<str>]) -> Vec<String> {
    let mut digests = Vec::with_capacity(bodies.len());
    for bodies in bodies.chunks(LANES) {
        let bodies = bodies.iter().map(|body| body.as_ref().as_bytes());
        let longest = bodies.clone().map(blocks).max().unwrap_or(0);
        if bodies.clone().map(blocks).sum::<usize>() > LANES_COST_BLOCKS * longest {
            digests.extend(side_by_side(&bodies.collect::<Vec<_>>(), longest));
        } else {
            digests.extend(bodies.map(|body| hex(&Md5::digest(body))));
        }
    }
    digests
}

/// The blocks of a body with its padding, which is a marker byte, zeros and a length of eight
/// bytes.
const fn blocks(body: &[u8]) -> usize {
    (body.len() + 9).div_ceil(BLOCK_BYTES)
}

fn block(body: &[u8], index: usize) -> [u8; BLOCK_BYTES] {
    let rest = body.get(index * BLOCK_BYTES..);
    if let Some(whole) = rest.and_then(<[u8]>::first_chunk) {
        return *whole;
    }
    let mut padded = [0; BLOCK_BYTES];
    if let Some(rest) = rest {
        padded[..rest.len()].copy_from_slice(rest);
        padded[rest.len()] = 0x80;
    }
    if index + 1 == blocks(body) {
        padded[BLOCK_BYTES - 8..].copy_from_slice(&(body.len() as u64 * 8).to_le_bytes());
    }
    padded
}

fn side_by_side(bodies: &[&[u8]], longest: usize) -> Vec<String> {
    let mut digests = vec![String::new(); bodies.len()];
    let mut state = START.map(|word| [word; LANES]);
    let mut words = [[0; LANES]; 16];
    for index in 0..longest {
        for (lane, body) in (0..LANES).zip(bodies) {
            for (word, bytes) in words.iter_mut().zip(block(body, index).as_chunks().0) {
                word[lane] = u32::from_le_bytes(*bytes);
            }
        }
        compress(&mut state, &words);
        // The lane of a shorter body runs on, and nobody reads it again.
        for (lane, body) in bodies.iter().enumerate() {
            if index + 1 == blocks(body) {
                digests[lane] = hex(state.map(|word| word[lane].to_le_bytes()).as_flattened());
            }
        }
    }
    digests
}

fn compress(state: &mut [Words; 4], words: &[Words; 16]) {
    let mut next = *state;
    let sines = &*SINES;
    let input = |step: usize, word: usize| (sines[step], &words[word % 16]);
    round::<7, 12, 17, 22>(&mut next, |at| input(at, at), |b, c, d| d ^ (b & (c ^ d)));
    round::<5, 9, 14, 20>(
        &mut next,
        |at| input(16 + at, 5 * at + 1),
        |b, c, d| c ^ (d & (b ^ c)),
    );
    round::<4, 11, 16, 23>(
        &mut next,
        |at| input(32 + at, 3 * at + 5),
        |b, c, d| b ^ c ^ d,
    );
    round::<6, 10, 15, 21>(
        &mut next,
        |at| input(48 + at, 7 * at),
        |b, c, d| c ^ (b | !d),
    );
    *state = from_fn(|at| from_fn(|lane| state[at][lane].wrapping_add(next[at][lane])));
}

/// Sixteen steps, which rotate by the four given counts in turn.
// The compiler vectorises the loop over the lanes only in this shape;
// `narad-bench produce --only SQS` shows it.
#[inline(never)]
fn round<'a, const A: u32, const D: u32, const C: u32, const B: u32>(
    [a, b, c, d]: &mut [Words; 4],
    input: impl Fn(usize) -> (u32, &'a Words),
    mix: impl Fn(u32, u32, u32) -> u32,
) {
    for at in [0, 4, 8, 12] {
        let inputs: [_; 4] = from_fn(|step| input(at + step));
        for lane in 0..LANES {
            let step = |[a, b, c, d]: [u32; 4], step: usize, rotation| {
                let (sine, word) = inputs[step];
                let sum = a
                    .wrapping_add(sine)
                    .wrapping_add(word[lane])
                    .wrapping_add(mix(b, c, d));
                [d, sum.rotate_left(rotation).wrapping_add(b), b, c]
            };
            let half = step(step([a[lane], b[lane], c[lane], d[lane]], 0, A), 1, D);
            [a[lane], b[lane], c[lane], d[lane]] = step(step(half, 2, C), 3, B);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::distr::{Alphanumeric, SampleString};
    use rand::{Rng, SeedableRng, rngs::StdRng};

    #[test]
    fn bodies_side_by_side_have_the_digests_that_each_has_alone() {
        let mut rng = StdRng::seed_from_u64(1);
        // The first body has every length around the ends of three blocks.
        for first_bytes in 0..=3 * BLOCK_BYTES {
            let mut lengths = vec![first_bytes];
            lengths.extend((0..first_bytes % 15).map(|_| rng.random_range(0..300)));
            let bodies: Vec<_> = lengths
                .iter()
                .map(|bytes| Alphanumeric.sample_string(&mut rng, *bytes))
                .collect();
            let alone: Vec<_> = bodies.iter().map(|body| hex(&Md5::digest(body))).collect();
            assert_eq!(of_bodies(&bodies), alone, "{lengths:?}");
            let lanes: Vec<_> = bodies.iter().take(LANES).map(String::as_bytes).collect();
            assert_eq!(side_by_side(&lanes, 5), alone[..lanes.len()], "{lengths:?}");
        }
    }
}
