//! Whether slow responses look like the others of their group.
//!
//! By their latencies, one slow member among healthy ones equals one healthy member among others
//! that fail fast. A requester can tell a failure from a result, however, so the two must differ.
//! Latencies are therefore compared only between responses that are alike.

/// The leading bytes of a payload that are compared.
const PREFIX_LEN: usize = 64;

/// The size and the beginning of a response's payload.
#[derive(Debug)]
struct Sample {
    size: usize,
    prefix: [u8; PREFIX_LEN],
}

impl Sample {
    fn of(payload: &[u8]) -> Self {
        let mut prefix = [0; PREFIX_LEN];
        let len = payload.len().min(PREFIX_LEN);
        prefix[..len].copy_from_slice(&payload[..len]);
        Self { size: payload.len(), prefix }
    }

    /// The number of bytes that differ, plus one if the sizes do.
    fn distance(&self, other: &Self) -> f32 {
        let pairs = self.prefix.iter().zip(&other.prefix);
        let bytes: u8 = pairs.map(|(own, other)| u8::from(own != other)).sum();
        f32::from(bytes + u8::from(self.size != other.size))
    }
}

/// What the responses of a group's majority look like.
#[derive(Debug, Default)]
pub(super) struct Likeness {
    /// A recent response that was not slow.
    reference: Option<Sample>,
    /// The moving average of the distance from one reference to the next.
    spread: f32,
    /// The latency in nanoseconds above which a response is slow, once the group has a median.
    slow_above: Option<u64>,
    /// The next response that is not slow becomes the reference. The others cost nothing.
    is_due: bool,
}

impl Likeness {
    /// Asks for a new reference.
    pub(super) const fn renew(&mut self, slow_above: u64) {
        self.slow_above = Some(slow_above);
        self.is_due = true;
    }

    /// Notes a response. `distance` is the moving average of the distance from its candidate's slow
    /// responses to the reference.
    #[inline]
    pub(super) fn observe(&mut self, payload: &[u8], latency: u64, distance: &mut Option<f32>) {
        if self.slow_above.is_some_and(|limit| latency > limit) {
            self.compare(payload, distance);
        } else if self.is_due {
            self.replace_reference(payload);
        }
    }

    #[cold]
    fn compare(&self, payload: &[u8], average: &mut Option<f32>) {
        let Some(reference) = &self.reference else { return };
        let distance = reference.distance(&Sample::of(payload));
        *average = Some(average.map_or(distance, |average| blend(average, distance, 2.0)));
    }

    #[cold]
    fn replace_reference(&mut self, payload: &[u8]) {
        let sample = Sample::of(payload);
        if let Some(reference) = &self.reference {
            self.spread = blend(self.spread, reference.distance(&sample), 8.0);
        }
        self.reference = Some(sample);
        self.is_due = false;
    }

    /// Whether slow responses at this distance are known to be like the others. The distance counts
    /// bytes, so its standard deviation is about the square root of its mean.
    pub(super) fn is_alike(&self, distance: Option<f32>) -> bool {
        distance.is_some_and(|distance| distance < self.spread + 3.0 * self.spread.sqrt() + 0.5)
    }
}

/// A step of a moving average in which a sample has the weight 1 / `span`.
fn blend(average: f32, sample: f32, span: f32) -> f32 {
    let average = average + (sample - average) / span;
    // Rounding to zero avoids subnormal numbers, whose arithmetic is slow.
    if average < 1e-3 { 0.0 } else { average }
}
