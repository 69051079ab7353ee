//! Explores every interleaving of the runtime's hand-written synchronization. Run the tests with
//! `--show-output` to see how many interleavings each one explores.

mod socket {
    use distlock_interleavings::socket::{ReadEvent, Scenario, Size, WriteEvent};

    /// The socket is never full, and the server does nothing.
    const SILENT: Scenario = Scenario {
        // The first caller finds the connection idle, and writes its command whatever the size. One
        // caller of each size therefore covers every combination.
        callers: &[Size::Small, Size::Large],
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
    fn writing_resumes_after_a_full_socket() {
        // The first write stops in the middle of a command.
        explore(Scenario {
            room: 5,
            write_event: Some(WriteEvent::Room),
            ..SILENT
        });
    }

    /// A second caller would wake the reader, even if the first one had failed to do so.
    #[test]
    fn a_lone_command_gets_through_a_full_socket() {
        explore(Scenario {
            callers: &[Size::Small],
            room: 5,
            write_event: Some(WriteEvent::Room),
            ..SILENT
        });
    }

    #[test]
    fn a_write_error_leaves_no_caller_waiting() {
        explore(Scenario {
            write_event: Some(WriteEvent::Error),
            ..SILENT
        });
    }

    #[test]
    fn a_close_leaves_no_caller_waiting() {
        explore(Scenario {
            read_event: Some(ReadEvent::Close),
            ..SILENT
        });
    }
}

mod fences {
    use std::pin::pin;

    use distlock_interleavings::{Lease, explore};
    use futures_util::FutureExt;
    use loom::thread;

    #[test]
    fn stopping_completes_after_a_concurrent_release() {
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
    fn a_lock_in_a_transaction_is_never_handed_over() {
        let runs = explore(|| {
            let lease = Lease::held();
            let ending = lease.clone();
            let release = thread::spawn(move || ending.end_and_hand_over());

            let is_used = lease.use_in_transaction();
            let is_handed_over = release.join().unwrap();

            assert!(
                !(is_used && is_handed_over),
                "a transaction uses the token of a lock that was handed over"
            );
        });
        println!("{runs} interleavings");
    }
}
