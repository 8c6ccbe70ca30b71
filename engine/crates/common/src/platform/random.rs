//! Random bytes: from the operating system, or, in the simulation, from the seed.

use std::io;

/// Fills `bytes` from the operating system's random source.
#[cfg(not(feature = "sim"))]
pub fn fill(bytes: &mut [u8]) -> io::Result<()> {
    use std::io::Read;
    std::fs::File::open("/dev/urandom")?.read_exact(bytes)
}

/// Fills `bytes` from the simulation's seeded generator.
#[cfg(feature = "sim")]
pub fn fill(bytes: &mut [u8]) -> io::Result<()> {
    crate::sim::random::fill(bytes);
    Ok(())
}

/// Returns a nonzero random number.
pub fn random_u128() -> io::Result<u128> {
    let mut bytes = [0; 16];
    fill(&mut bytes)?;
    Ok(u128::from_le_bytes(bytes).max(1))
}

/// Returns a nonzero random number.
pub fn random_u64() -> io::Result<u64> {
    random_u128().map(|number| (number as u64).max(1))
}
