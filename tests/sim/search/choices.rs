//! The random choices from which a program is generated, and the search for simpler choices that
//! fail in the same way.
//!
//! A program is a function of a list of numbers. Zero always selects the simplest alternative, and a
//! list that is too short continues with zeros. Shrinking therefore needs to know nothing about
//! programs: it only deletes numbers and lowers them.

use std::ops::Range;

use fastrand::Rng;

/// A source of choices, which records them.
pub(in crate::sim) struct Choices {
    source: Source,
    made: Tape,
}

enum Source {
    Random(Rng),
    Replay(std::vec::IntoIter<usize>),
}

/// The choices that produced one program.
#[derive(Clone, Default)]
pub(in crate::sim) struct Tape {
    numbers: Vec<usize>,
    /// The numbers that make up each element of a list.
    elements: Vec<Range<usize>>,
}

impl Choices {
    pub(in crate::sim) fn random(seed: u64) -> Choices {
        Choices::new(Source::Random(Rng::with_seed(seed)))
    }

    fn new(source: Source) -> Choices {
        Choices {
            source,
            made: Tape::default(),
        }
    }

    /// Returns a number below `count`. `draw` makes the choice, unless this is a replay.
    fn choose(&mut self, count: usize, draw: impl FnOnce(&mut Rng) -> usize) -> usize {
        let number = match &mut self.source {
            Source::Random(rng) => draw(rng),
            Source::Replay(numbers) => numbers.next().unwrap_or(0).min(count - 1),
        };
        self.made.numbers.push(number);
        number
    }

    pub(in crate::sim) fn below(&mut self, count: usize) -> usize {
        self.choose(count, |rng| rng.usize(..count))
    }

    /// Returns one of `values`. List the simplest value first.
    pub(in crate::sim) fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }

    /// Returns an index into `weights`, each with a probability proportional to its weight.
    pub(in crate::sim) fn weighted(&mut self, weights: &[u32]) -> usize {
        self.choose(weights.len(), |rng| {
            let ticket = rng.u32(..weights.iter().sum::<u32>());
            let ends_before = |count: &usize| weights[..=*count].iter().sum::<u32>() <= ticket;
            (0..weights.len()).take_while(ends_before).count()
        })
    }

    /// Returns `true` in `percent` of the cases.
    pub(in crate::sim) fn chance(&mut self, percent: u32) -> bool {
        self.weighted(&[100 - percent, percent]) == 1
    }

    /// Returns the position of the next choice.
    pub(in crate::sim) fn position(&self) -> usize {
        self.made.numbers.len()
    }

    /// Records that the choices since `start` make up one element of a list.
    pub(in crate::sim) fn end_element(&mut self, start: usize) {
        self.made.elements.push(start..self.position());
    }

    pub(in crate::sim) fn into_tape(self) -> Tape {
        self.made
    }
}

impl Tape {
    pub(in crate::sim) fn replay(&self) -> Choices {
        replay(self.numbers.clone())
    }

    /// Returns the simplest tape that it can find for which `fails` returns `true`.
    pub(in crate::sim) fn shrink(mut self, fails: impl Fn(&mut Choices) -> bool) -> Tape {
        let mut next = 0;
        let mut tried_in_vain = 0;
        loop {
            let edits = self.edits();
            if tried_in_vain >= edits.len() {
                return self;
            }

            let (range, replacement) = edits[next % edits.len()].clone();
            let mut numbers = self.numbers.clone();
            numbers.splice(range, replacement);
            let mut choices = replay(numbers);

            if fails(&mut choices) && choices.made.is_simpler_than(&self) {
                self = choices.made;
                tried_in_vain = 0;
            } else {
                next += 1;
                tried_in_vain += 1;
            }
        }
    }

    /// Lists the replacements to try: deleting an element, replacing it with one that it contains,
    /// and lowering a number.
    fn edits(&self) -> Vec<(Range<usize>, Vec<usize>)> {
        let mut edits = Vec::new();
        for outer in self.elements.iter().rev() {
            edits.push((outer.clone(), Vec::new()));

            let is_inside = |it: &&Range<usize>| outer.start < it.start && it.end <= outer.end;
            for inner in self.elements.iter().filter(is_inside) {
                edits.push((outer.clone(), self.numbers[inner.clone()].to_vec()));
            }
        }

        for (at, number) in self.numbers.iter().enumerate() {
            edits.extend((0..*number).map(|lower| (at..at + 1, vec![lower])));
        }
        edits
    }

    fn is_simpler_than(&self, other: &Tape) -> bool {
        let size = |tape: &Tape| (tape.elements.len(), tape.numbers.iter().sum::<usize>());
        size(self) < size(other)
    }
}

fn replay(numbers: Vec<usize>) -> Choices {
    Choices::new(Source::Replay(numbers.into_iter()))
}

#[test]
fn a_list_shrinks_to_the_smallest_element_that_fails() {
    let list = |choices: &mut Choices| {
        let mut list = Vec::new();
        while let (start, true) = (choices.position(), choices.chance(95)) {
            list.push(choices.below(100));
            choices.end_element(start);
        }
        list
    };
    let fails = |choices: &mut Choices| list(choices).iter().any(|number| *number >= 42);

    let mut choices = Choices::random(1);
    assert!(list(&mut choices).len() > 3);
    let shrunk = choices.into_tape().shrink(fails);
    assert_eq!(list(&mut shrunk.replay()), [42]);
}
