//! Computes medians and quartiles.

/// The median and the quartiles of a set of measurements.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    /// The lower quartile.
    pub(crate) low: f64,
    /// The upper quartile.
    pub(crate) high: f64,
}

impl Spread {
    /// Computes the median and quartiles of `values`. Returns `None` if there are no values.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let values = sorted(values);
        let at = |part| quantile(&values, part);
        Some(Spread {
            median: at(0.5)?,
            low: at(0.25)?,
            high: at(0.75)?,
        })
    }

    /// Returns the median and quartiles of the ratios `above / below`, computed for each round. A
    /// change in the machine's load affects both values of a round, so it cancels out.
    pub(crate) fn of_ratios(above: &[f64], below: &[f64]) -> Option<Spread> {
        Spread::of(
            above
                .iter()
                .zip(below)
                .filter(|(_, below)| **below > 0.0)
                .map(|(above, below)| above / below),
        )
    }
}

pub(crate) fn sorted(values: impl IntoIterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values
}

/// Returns the quantile `part` (from 0 to 1) of the sorted values, interpolating between
/// neighbouring values.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an index, not negative"
)]
pub(crate) fn quantile(sorted: &[f64], part: f64) -> Option<f64> {
    let at = sorted.len().checked_sub(1)? as f64 * part.clamp(0.0, 1.0);
    let (below, above) = (
        *sorted.get(at.floor() as usize)?,
        *sorted.get(at.ceil() as usize)?,
    );
    Some(below + (above - below) * at.fract())
}

#[cfg(test)]
mod tests {
    use super::{Spread, quantile};

    #[test]
    fn an_empty_sample_has_no_median() {
        assert_eq!(Spread::of([]), None);
        assert_eq!(quantile(&[], 0.99), None);
    }

    #[test]
    fn the_median_and_quartiles_of_a_single_value_equal_that_value() {
        assert_eq!(
            Spread::of([3.0]),
            Some(Spread {
                median: 3.0,
                low: 3.0,
                high: 3.0
            })
        );
    }

    #[test]
    fn median_and_quartiles_are_computed_with_interpolation() {
        let spread = Spread::of([5.0, 1.0, 4.0, 2.0, 3.0]).unwrap();
        assert_eq!(
            spread,
            Spread {
                median: 3.0,
                low: 2.0,
                high: 4.0
            }
        );
        assert_eq!(
            Spread::of([1.0, 2.0]),
            Some(Spread {
                median: 1.5,
                low: 1.25,
                high: 1.75
            })
        );
    }

    #[test]
    fn ratios_are_computed_per_round() {
        // Both contenders took twice as long in the second round.
        let spread = Spread::of_ratios(&[1.0, 2.0], &[2.0, 4.0]).unwrap();
        assert_eq!(
            spread,
            Spread {
                median: 0.5,
                low: 0.5,
                high: 0.5
            }
        );
    }

    #[test]
    fn a_round_with_a_zero_denominator_is_skipped() {
        assert_eq!(Spread::of_ratios(&[1.0], &[0.0]), None);
    }

    #[test]
    fn quantiles_zero_and_one_are_the_minimum_and_maximum() {
        assert_eq!(
            (
                quantile(&[1.0, 2.0, 9.0], 0.0),
                quantile(&[1.0, 2.0, 9.0], 1.0)
            ),
            (Some(1.0), Some(9.0))
        );
    }
}
