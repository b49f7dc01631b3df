//! Seeded input for the property tests of the codecs.

use fastrand::Rng;

/// Up to `len_max` bytes, in stretches that compress not at all, to about half, or very well. One
/// sample in two is a single stretch.
pub(crate) fn sample(random: &mut Rng, len_max: usize) -> Vec<u8> {
    let len = random.usize(100..=len_max);
    let is_uniform = random.bool();
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let left = len - bytes.len();
        let stretch = if is_uniform { left } else { random.usize(1..=left) };
        let largest = [u8::MAX, u8::MAX, 15, 0][random.usize(..4)];
        bytes.extend(std::iter::repeat_with(|| random.u8(..=largest)).take(stretch));
    }
    bytes
}
