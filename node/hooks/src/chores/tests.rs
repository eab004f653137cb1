//! Standing timers and links, as decisions and on real rings.

#![expect(clippy::disallowed_methods, reason = "glommio's preemption is tested")]

use super::{Fate, OWN, Request, SLACK_NS, Standing, submissions};
use crate::tasks;
use glommio::net::UnixStream;
use glommio::timer::sleep;
use glommio::{LocalExecutorBuilder, Placement};
use std::cell::Cell;
use std::io::{Read, Write};
use std::os::fd::{FromRawFd, IntoRawFd};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Longer than that is for good.
const HANG: Duration = Duration::from_secs(90);
const NEVER: Duration = Duration::from_secs(3_600);
const TICK: Duration = Duration::from_millis(2);

fn unless_it_hangs<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || tell.send(work()));
    told.recv_timeout(HANG).expect("it hangs or has failed")
}

fn run<T>(preempt: Duration, work: impl Future<Output = T>) -> T {
    let builder = LocalExecutorBuilder::new(Placement::Unbound).preempt_timer(preempt);
    builder.make().unwrap().run(work)
}

/// A socket whose other end sends each byte back after a pause.
fn echoed(pause: Duration) -> UnixStream {
    let (ours, mut theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    std::thread::spawn(move || {
        let mut byte = [0];
        while theirs.read_exact(&mut byte).is_ok() {
            std::thread::sleep(pause);
            let _ = theirs.write_all(&byte);
        }
    });
    // SAFETY: the descriptor is a connected socket that nothing else owns.
    unsafe { UnixStream::from_raw_fd(ours.into_raw_fd()) }
}

async fn round_trip(stream: &mut UnixStream) {
    use futures::{AsyncReadExt, AsyncWriteExt};
    stream.write_all(&[1]).await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();
}

#[test]
fn a_timer_goes_to_the_kernel_only_if_none_is_due_by_then() {
    let mut standing = Standing::default();
    let ask = |standing: &mut Standing, due_ns| standing.decide(Request::Timer { due_ns }, 7);
    let near = 10 * SLACK_NS;
    let far = 20 * SLACK_NS;
    assert_eq!(ask(&mut standing, far), Fate::Sent(OWN + far));
    assert_eq!(ask(&mut standing, far + 1), Fate::Dropped);
    assert_eq!(ask(&mut standing, far - SLACK_NS), Fate::Dropped);
    assert_eq!(ask(&mut standing, near), Fate::Sent(OWN + near));
    standing.ended(OWN + near);
    assert_eq!(ask(&mut standing, far), Fate::Dropped);
    standing.ended(OWN + far);
    assert_eq!(ask(&mut standing, 2 * far), Fate::Sent(OWN + 2 * far));
    assert_eq!(standing.completed, [7; 6]);
}

#[test]
fn one_link_stands_until_it_ends() {
    let mut standing = Standing::default();
    assert_eq!(standing.decide(Request::Link, 3), Fate::Sent(OWN));
    assert_eq!(standing.decide(Request::Link, 5), Fate::Dropped);

    standing.ended(OWN);
    assert_eq!(standing.decide(Request::Link, 6), Fate::Sent(OWN));
}

/// After a sleep that a socket has ended, the next read gets the number that the link had. A read
/// that is not cancelled keeps its socket open in the kernel.
#[test]
fn sockets_that_are_read_and_dropped_between_two_sleeps_are_closed() {
    use futures::{AsyncReadExt, FutureExt};
    // Requests reach the kernel when the task is preempted, without a sleep.
    let take_turns = async || {
        let began = Instant::now();
        while began.elapsed() < 4 * TICK {
            glommio::yield_if_needed().await;
        }
    };

    unless_it_hangs(move || {
        run(TICK, async {
            let mut stream = echoed(TICK / 2);
            for _ in 0..20 {
                round_trip(&mut stream).await;

                let pairs = (0..32).map(|_| {
                    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
                    // SAFETY: the descriptor is a connected socket that nothing else owns.
                    let mut ours = unsafe { UnixStream::from_raw_fd(ours.into_raw_fd()) };
                    assert!(ours.read(&mut [0]).now_or_never().is_none());
                    theirs.set_nonblocking(true).unwrap();
                    (ours, theirs)
                });
                let (ours, theirs): (Vec<_>, Vec<_>) = pairs.unzip();
                take_turns().await;
                drop(ours);
                take_turns().await;

                for mut peer in theirs {
                    while peer.read(&mut [0]).is_err() {
                        sleep(TICK).await;
                    }
                }
            }
        })
    });
}

#[test]
fn a_sleep_for_a_socket_takes_one_submission() {
    const ROUNDS: u64 = 500;
    let made = unless_it_hangs(|| {
        run(NEVER, async {
            tasks::spawn(sleep(NEVER / 2)).detach();
            let mut stream = echoed(TICK / 10);
            for _ in 0..ROUNDS {
                round_trip(&mut stream).await;
            }
            submissions()
        })
    });
    assert!((1..ROUNDS + 10).contains(&made), "{made}");
}

#[test]
fn a_near_timer_ends_a_sleep_while_a_far_one_stands() {
    unless_it_hangs(|| {
        // Later executors of a thread get the descriptors of earlier ones.
        for _ in 0..3 {
            run(NEVER, async {
                tasks::spawn(sleep(NEVER / 2)).detach();
                let mut stream = echoed(TICK);
                for _ in 0..10 {
                    round_trip(&mut stream).await;
                    let began = Instant::now();
                    sleep(TICK).await;
                    assert!(began.elapsed() >= TICK);
                }
            });
        }
    });
}

#[test]
fn a_task_that_computes_is_preempted_again_and_again() {
    unless_it_hangs(|| {
        run(TICK, async {
            for _ in 0..10 {
                while !glommio::executor().need_preempt() {}
                glommio::yield_if_needed().await;
            }
        });
    });
}

#[test]
fn a_socket_is_served_beside_a_task_that_never_sleeps() {
    unless_it_hangs(|| {
        run(TICK, async {
            let is_done = Rc::new(Cell::new(false));
            let flag = is_done.clone();
            let busy = tasks::spawn(async move {
                while !flag.get() {
                    glommio::executor().yield_now().await;
                }
            });
            let mut stream = echoed(TICK);
            for _ in 0..10 {
                round_trip(&mut stream).await;
            }
            is_done.set(true);
            busy.await;
        });
    });
}
