//! Runs a scenario once for each of its cases. A *case* is a request together with a shape of
//! fault.
//!
//! The requests aren't listed in advance, because a polling caller sends more of them on a slow
//! machine. Instead, each run injects a fault into the first request that still has an untried
//! case. Every case therefore reaches its request, and the enumeration ends with a run in which all
//! requests have been tried.
//!
//! `LATE_CASES` selects the cases: `all`, a seed for a sample, or a part of a case's description.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use harness::interceptor::{Fault, Request};

use super::stage::{Run, Scenario, Stage, Verdict};
use crate::context::Context;

/// A sample contains one in this many cases.
const SAMPLE_RATE: u64 = 8;

/// The tests that run all of their cases even in a sample, because planted faults depend on them.
const NEVER_SAMPLED: &[&str] = &[
    "cluster::late::retrying_on_several_keys",
    "redis::late::retrying_after_a_wrapper_has_lost_the_grant",
    "redis::late::waiting_for_several_keys",
    "redlock::late::waiting_for_several_keys",
];

/// How many of a scenario's cases run concurrently, except in a sample. They mostly wait.
const CONCURRENT_CASES: usize = 4;

/// A limit far above any scenario's number of cases, which turns an endless loop into a failure.
const MAX_RUNS: usize = 1_000;

/// How often a scenario's call may fail without a fault, as it can on a slow machine.
const MAX_FAILURES_WITHOUT_FAULT: usize = 10;

/// What happens to a request, and when that ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Shape {
    /// The request is held back, and its call is dropped. It arrives at the end of the scenario.
    Cancelled,
    /// The request is held back until it times out, and arrives at the end of the scenario.
    TimedOut,
    /// The request is held back until it times out, and arrives while the rival holds the lock.
    TimedOutUntilNextHolder,
    /// The request's connection is reset, and it arrives while the subject holds the lock.
    Reset,
    /// The request arrives, but its connection is reset before the reply.
    ReplyLost,
    /// All requests of this kind fail, while the others work.
    KeepsFailing,
}

impl Shape {
    const ALL: [Shape; 6] = [
        Shape::Cancelled,
        Shape::TimedOut,
        Shape::TimedOutUntilNextHolder,
        Shape::Reset,
        Shape::ReplyLost,
        Shape::KeepsFailing,
    ];

    pub(super) fn fault(self) -> Fault {
        match self {
            Shape::Cancelled | Shape::TimedOut | Shape::TimedOutUntilNextHolder => Fault::Hold,
            Shape::Reset => Fault::HoldAndReset,
            Shape::ReplyLost => Fault::LoseReply,
            Shape::KeepsFailing => Fault::Reject,
        }
    }

    /// Returns how many similar requests are tried. Later ones only repeat a poll or a heartbeat.
    fn max_count(self, request: &Request) -> usize {
        match (self, &request.keys) {
            // Encrypted requests all look alike, so they can only be told apart by their count.
            (Shape::KeepsFailing, None) => 0,
            (_, None) => 12,
            (Shape::KeepsFailing, _) => 1,
            // It makes no difference when a read arrives, once its caller has stopped waiting.
            (Shape::TimedOutUntilNextHolder | Shape::Reset, _) if request.name == "read" => 0,
            (_, Some(keys)) if keys.is_empty() => 1,
            (_, Some(_)) => 4,
        }
    }
}

pub(super) async fn each_case(test: &Context, name: &'static str, scenario: Scenario) {
    let plan = Plan::new(name);
    let concurrency = match plan.selection {
        Selection::Sample { .. } | Selection::UntilJudged => 1,
        Selection::Containing(_) => CONCURRENT_CASES,
    };

    // Load the scenario's scripts, because Redis would otherwise reject the late request.
    if test.url().starts_with("red") {
        let no_cases = Plan {
            selection: Selection::Containing("no fault".to_owned()),
            ..Plan::new(name)
        };
        run_untried(test, &Arc::new(Mutex::new(no_cases)), scenario).await;
    }

    let plan = Arc::new(Mutex::new(plan));
    let runs = join_all((0..concurrency).map(|_| run_untried(test, &plan, scenario))).await;
    let mut runs: Vec<Run> = runs.into_iter().flatten().collect();

    // A sample may miss all cases that can be judged, so try the others until one is.
    let is_sample = matches!(plan.lock().unwrap().selection, Selection::Sample { .. });
    if is_sample && !runs.iter().any(is_judged) {
        plan.lock().unwrap().selection = Selection::UntilJudged;
        runs.extend(run_untried(test, &plan, scenario).await);
    }

    let count = |verdict| runs.iter().filter(|run| run.verdict == verdict).count();
    println!(
        "NOTE {}: {} cases, {} delivered early, {} too late to judge",
        std::thread::current().name().unwrap(),
        runs.iter().filter(|run| run.case.is_some()).count(),
        count(Verdict::DeliveredEarly),
        count(Verdict::TooLateToJudge),
    );

    let failures: Vec<_> = runs.iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n\n"));

    // A filter that selects a few cases is meant to repeat them, whatever their verdicts are.
    let plan = plan.lock().unwrap();
    let is_filtered = matches!(&plan.selection, Selection::Containing(it) if !it.is_empty());
    assert!(
        is_filtered || runs.iter().any(is_judged),
        "no case was judged"
    );
}

/// Returns whether a run has failed, or has survived a fault that lasted as long as intended.
fn is_judged(run: &Run) -> bool {
    match run.verdict {
        Verdict::Passed => run.case.is_some(),
        Verdict::Failed(_) => true,
        Verdict::DeliveredEarly | Verdict::TooLateToJudge => false,
    }
}

/// Runs one case after another, until none is left or one fails.
async fn run_untried(test: &Context, plan: &Arc<Mutex<Plan>>, scenario: Scenario) -> Vec<Run> {
    // A late request may leave a lock behind, so keep the cases out of the test's own namespace.
    let cx = test.in_new_namespace().await;

    let needs_only_one = matches!(plan.lock().unwrap().selection, Selection::UntilJudged);
    let (mut runs, mut errors) = (Vec::new(), Vec::new());
    loop {
        let plan = plan.clone();
        let choose = move |request: &Request| plan.lock().unwrap().next_shape(request);
        let run = Stage::play(&cx, runs.len(), scenario, choose).await;
        test.restart_deadline();

        // On a slow machine, a call can time out without a fault, and then it doesn't send its
        // remaining requests. Such a run doesn't show that all cases have been tried.
        let is_complete = run.case.is_none() && run.unexpected_error.is_none();
        errors.extend(run.unexpected_error.clone().filter(|_| run.case.is_none()));
        assert!(
            errors.len() <= MAX_FAILURES_WITHOUT_FAULT,
            "a call fails without any fault: {errors:#?}"
        );
        assert!(
            !(is_complete && run.requests.is_empty()),
            "nothing was intercepted"
        );
        assert!(runs.len() < MAX_RUNS, "the scenario never completes");

        let is_last = is_complete
            || matches!(run.verdict, Verdict::Failed(_))
            || needs_only_one && is_judged(&run);
        runs.push(run);
        if is_last {
            cx.shut_down().await;
            return runs;
        }
    }
}

/// Explains why a run has failed, and how to repeat it.
fn failure(run: &Run) -> Option<String> {
    let Verdict::Failed(why) = &run.verdict else {
        return None;
    };

    let case = match &run.case {
        Some((request, shape)) => describe(request, *shape),
        None => "no fault".to_owned(),
    };
    let requests: Vec<_> = run.requests.iter().map(Request::to_string).collect();
    Some(format!("LATE_CASES='{case}'\n{why}\n{requests:#?}"))
}

/// Decides which cases of a scenario are run.
struct Plan {
    scenario: &'static str,
    selection: Selection,
    tried: HashSet<(Request, Shape)>,
}

enum Selection {
    Sample {
        seed: u64,
    },
    Containing(String),
    /// All cases, until one of them is judged.
    UntilJudged,
}

impl Plan {
    fn new(scenario: &'static str) -> Plan {
        let thread = std::thread::current();
        let is_whole = NEVER_SAMPLED.contains(&thread.name().unwrap());
        let selection = match std::env::var("LATE_CASES").as_deref() {
            Err(_) if is_whole => Selection::Containing(String::new()),
            Err(_) => Selection::Sample { seed: 1 },
            Ok("all") => Selection::Containing(String::new()),
            Ok(text) => match text.parse() {
                Ok(seed) => Selection::Sample { seed },
                Err(_) => Selection::Containing(text.to_owned()),
            },
        };
        Plan {
            scenario,
            selection,
            tried: HashSet::new(),
        }
    }

    /// Returns a shape that hasn't been tried on this request yet, if there is one.
    fn next_shape(&mut self, request: &Request) -> Option<Shape> {
        Shape::ALL.into_iter().find(|shape| {
            request.count <= shape.max_count(request)
                && self.selects(request, *shape)
                && self.tried.insert((request.clone(), *shape))
        })
    }

    fn selects(&self, request: &Request, shape: Shape) -> bool {
        match &self.selection {
            Selection::Containing(text) => describe(request, shape).contains(text),
            Selection::UntilJudged => true,
            Selection::Sample { seed } => {
                let mut hasher = DefaultHasher::new();
                (seed, self.scenario, request, shape).hash(&mut hasher);
                hasher.finish().is_multiple_of(SAMPLE_RATE)
            }
        }
    }
}

fn describe(request: &Request, shape: Shape) -> String {
    format!("{shape:?}: {request}")
}
