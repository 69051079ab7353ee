//! Explores every interleaving of the runtime's hand-written synchronization. Run the tests with
//! `--show-output` to see how many interleavings each one explores.

mod socket {
    use distlock_interleavings::socket::{ReadEvent, Scenario, Size, WriteEvent};

    /// The base scenario, in which the socket never fills up and the server stays silent.
    const SILENT: Scenario = Scenario {
        // A command's size only matters if it is sent second, because the first command on an idle
        // connection is always written immediately. Either caller can go first, so these two
        // callers cover both sizes.
        callers: &[Size::Small, Size::Large],
        starts_busy: false,
        has_reader_started: true,
        room: usize::MAX,
        write_event: None,
        read_event: None,
    };

    fn explore(scenario: Scenario) {
        println!("{} interleavings", scenario.explore());
    }

    #[test]
    fn commands_reach_a_silent_server() {
        explore(SILENT);
    }

    #[test]
    fn commands_are_sent_before_the_reader_has_started() {
        explore(Scenario {
            has_reader_started: false,
            ..SILENT
        });
    }

    #[test]
    fn replies_reach_their_own_callers() {
        for count in [1, 2] {
            explore(Scenario {
                read_event: Some(ReadEvent::Replies(count)),
                ..SILENT
            });
        }
    }

    #[test]
    fn commands_that_wait_in_the_queue_together_receive_their_own_replies() {
        for callers in [&[Size::Small; 3], &[Size::Small, Size::Small, Size::Large]] {
            explore(Scenario {
                callers,
                starts_busy: true,
                ..SILENT
            });
        }
    }

    #[test]
    fn writing_resumes_when_a_full_socket_has_room_again() {
        // The socket has room for only five bytes, so the first write stops partway through a
        // command.
        explore(Scenario {
            room: 5,
            write_event: Some(WriteEvent::Room),
            ..SILENT
        });
    }

    /// This test uses a single caller. If that caller failed to wake the reader task, a second
    /// caller would wake the task instead and hide the bug.
    #[test]
    fn a_single_command_is_sent_in_full_after_a_partial_write() {
        explore(Scenario {
            callers: &[Size::Small],
            room: 5,
            write_event: Some(WriteEvent::Room),
            ..SILENT
        });
    }

    #[test]
    fn a_write_error_leaves_no_caller_waiting() {
        for room in [usize::MAX, 5] {
            explore(Scenario {
                room,
                write_event: Some(WriteEvent::Error),
                ..SILENT
            });
        }
    }

    #[test]
    fn a_closed_connection_leaves_no_caller_waiting() {
        for room in [usize::MAX, 5] {
            explore(Scenario {
                room,
                read_event: Some(ReadEvent::Close),
                ..SILENT
            });
        }
    }
}

mod fences {
    use std::pin::pin;

    use distlock_interleavings::{Lease, explore};
    use futures_util::FutureExt;
    use loom::thread;

    #[test]
    fn the_stopping_future_completes_after_a_concurrent_release() {
        let runs = explore(|| {
            let lease = Lease::held();
            let ending = lease.clone();
            let release = thread::spawn(move || ending.end());

            let mut stopping = pin!(lease.stopping());
            let has_stopped = stopping.as_mut().now_or_never().is_some();
            release.join().unwrap();

            assert!(
                has_stopped || stopping.now_or_never().is_some(),
                "`stopping` missed the end of the lease, and wasn't notified"
            );
        });
        println!("{runs} interleavings");
    }

    #[test]
    fn a_lock_used_by_a_transaction_is_never_handed_over() {
        let runs = explore(|| {
            let lease = Lease::held();
            let ending = lease.clone();
            let release = thread::spawn(move || ending.end_and_hand_over());

            let is_used = lease.start_transaction();
            let is_handed_over = release.join().unwrap();

            assert!(
                !(is_used && is_handed_over),
                "a transaction uses the token of a lock that was handed over"
            );
        });
        println!("{runs} interleavings");
    }
}
