//! The built-in dataset, with the shape and size of CIFAR-10, for machines that do not have the real one.
//!
//! Each of the ten classes is a wave pattern with one of five directions, one of two wavelengths, and
//! characteristic colours and tint. Every image adds a random tint (as strong as that of its class), phase
//! shift, contrast, brightness, second wave and noise. Because of the random tint, classifying by mean colour
//! alone gets a quarter of the images wrong.
//!
//! The patterns are coarse and strong on purpose. With PyTorch's initial values the model spends its first
//! hundreds of steps on a plateau, where the loss falls slowly and the initial biases still decide the
//! prediction. Ten workers with 1,000 examples each reach 90 % in four rounds at a learning rate of 0.01, and
//! leave the plateau after about ten rounds at 0.001. Results on this set show that training works, and say
//! nothing about accuracy on photographs.
//!
//! Each example is computed from its seed, split and index alone, in integer arithmetic. It therefore has the
//! same bytes on every machine, and a node can generate its own examples without the rest of the dataset.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use rand::{Rng, RngExt};

use super::cifar::{FILES, FOLDER};
use super::data::{DataError, FILE_RECORDS, PIXELS, Split};
use super::seed::generator;

/// Side of an image, in pixels.
const SIDE: i32 = 32;
/// Phases are integers, and this value represents one full period of a wave.
const PERIOD: i32 = 1 << 16;
/// Directions of the classes' waves: (cosine, sine) of 0, 36, 72, 108 and 144 degrees, times 1,000.
const DIRECTIONS: [(i32, i32); 5] = [(1_000, 0), (809, 588), (309, 951), (-309, 951), (-809, 588)];
/// Wavelengths of the classes' waves, in pixels.
const WAVELENGTHS: [i32; 2] = [20, 44];
/// Each image shifts the wave of its class by a random phase of at most this much, in either direction.
const PHASE: i32 = PERIOD / 10;
/// Amplitudes of a class's wave in the red, green and blue channels, in percent of the image's contrast. Two
/// classes share each entry.
const COLOURS: [[i32; 3]; 5] =
    [[100, 100, 20], [20, 100, 100], [100, 20, 100], [100, -60, 20], [-60, 20, 100]];
/// Strength of a class's tint: the amount that it adds to or subtracts from a colour channel (0 to 255).
const TINT: i32 = 80;
/// Maximum random tint that each image adds to or subtracts from a colour channel (0 to 255), on top of the
/// tint of its class.
const OWN_TINT: i32 = 80;
/// Maximum random noise that is added to or subtracted from each pixel value (0 to 255).
const NOISE: i32 = 32;

/// Returns the class of the example at `index`, for both training and test data. All classes have the same
/// number of examples, as in CIFAR-10.
pub(super) fn label(index: u32) -> u8 {
    (index % 10) as u8
}

/// Approximates the sine of `phase` with two parabolas. [`PERIOD`] is one full turn, and the result is scaled
/// to +-256.
fn wave(phase: i32) -> i32 {
    let phase = phase & (PERIOD - 1);
    let half = phase & (PERIOD / 2 - 1);
    let bow = ((half >> 4) * ((PERIOD / 2 - half) >> 4)) >> 12;
    if phase < PERIOD / 2 { bow } else { -bow }
}

/// A plane wave: its phase at (0, 0) and its change per pixel.
struct Wave {
    start: i32,
    right: i32,
    down: i32,
}

impl Wave {
    /// Creates a wave with phase `start` at (0, 0). `direction` is a unit vector scaled by 1,000, and
    /// `wavelength` is in pixels.
    fn new(start: i32, direction: (i32, i32), wavelength: i32) -> Self {
        let step = |part: i32| part * (PERIOD / wavelength) / 1_000;
        Self { start, right: step(direction.0), down: step(direction.1) }
    }

    fn at(&self, x: i32, y: i32) -> i32 {
        wave(self.start + x * self.right + y * self.down)
    }
}

/// Returns the amount that the tint of `class` adds to one colour channel. In RGB space, the ten tints are
/// the eight corners of a cube and two further points on its surface.
fn tint(class: usize, channel: usize) -> i32 {
    let corner = if (class >> channel) & 1 == 1 { TINT } else { -TINT };
    if class >= 8 && channel == 2 { 0 } else { corner }
}

/// Renders the pixels of one example.
pub(super) fn render(seed: u64, split: Split, index: u32, pixels: &mut [u8; PIXELS]) {
    let half = match split {
        Split::Train => 0,
        Split::Test => 1,
    };
    let mut rng = generator(seed, "synthetic example", &[half, index.into()]);

    let class = usize::from(label(index));
    let own = Wave::new(rng.random_range(-PHASE..=PHASE), DIRECTIONS[class % 5], WAVELENGTHS[class / 5]);
    let across = (rng.random_range(-1_000..=1_000), rng.random_range(-1_000..=1_000));
    let other = Wave::new(rng.random_range(0..PERIOD), across, rng.random_range(5..16));
    let contrast = rng.random_range(60..110);
    let interference = rng.random_range(0..20);
    let brightness = rng.random_range(118..138);

    rng.fill_bytes(pixels);
    let (planes, _) = pixels.as_chunks_mut::<{ (SIDE * SIDE) as usize }>();
    for (channel, plane) in planes.iter_mut().enumerate() {
        let shade = brightness + tint(class, channel) + rng.random_range(-OWN_TINT..=OWN_TINT);
        let colour = contrast * COLOURS[class % 5][channel] / 100;
        for (at, pixel) in (0..).zip(plane) {
            let x = at % SIDE;
            let y = at / SIDE;
            let noise = ((i32::from(*pixel) - 128) * NOISE) >> 7;
            let waves = (own.at(x, y) * colour + other.at(x, y) * interference) >> 8;
            *pixel = (shade + waves + noise).clamp(0, 255) as u8;
        }
    }
}

/// Writes the synthetic dataset in CIFAR-10's binary layout to `directory/cifar-10-batches-bin` (180 MB), and
/// returns that folder. Each file is written under a temporary name and renamed when complete.
///
/// # Errors
/// Returns [`DataError::Exists`] if a file exists and `overwrite` is not set, or [`DataError::Io`].
pub fn write_synthetic(directory: &Path, seed: u64, overwrite: bool) -> Result<PathBuf, DataError> {
    let folder = directory.join(FOLDER);
    if !overwrite && let Some(file) = FILES.iter().map(|name| folder.join(name)).find(|file| file.exists()) {
        return Err(DataError::Exists { file });
    }
    fs::create_dir_all(&folder).map_err(DataError::io("create", &folder))?;
    for (number, name) in (0..).zip(FILES) {
        let (split, first) =
            if number < 5 { (Split::Train, number * FILE_RECORDS) } else { (Split::Test, 0) };
        let partial = folder.join(format!("{name}.partial"));
        let written = write_file(&partial, seed, split, first);
        let file = folder.join(name);
        if let Err(source) = written.and_then(|()| fs::rename(&partial, &file)) {
            // Ignore a failure to remove the partial file, so that the original error is reported.
            let _ = fs::remove_file(&partial);
            return Err(DataError::Io { action: "write", path: file, source });
        }
    }
    Ok(folder)
}

fn write_file(path: &Path, seed: u64, split: Split, first: u32) -> std::io::Result<()> {
    let mut file = BufWriter::with_capacity(64 * 1024, File::create(path)?);
    let mut pixels = [0; PIXELS];
    for index in first..first + FILE_RECORDS {
        render(seed, split, index, &mut pixels);
        file.write_all(&[label(index)])?;
        file.write_all(&pixels)?;
    }
    file.into_inner().map_err(std::io::IntoInnerError::into_error)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::super::source::Source;
    use super::*;

    #[test]
    fn a_wave_is_close_to_a_sine() {
        for phase in (0..PERIOD).step_by(101) {
            let sine = 256.0 * (std::f64::consts::TAU * f64::from(phase) / f64::from(PERIOD)).sin();
            assert!((f64::from(wave(phase)) - sine).abs() < 18.0, "{phase}: {} {sine}", wave(phase));
        }
    }

    #[test]
    fn examples_depend_on_seed_split_and_index_alone() {
        let source = Source::Synthetic { seed: 5 };
        let some = source.read(Split::Train, &[7, 40_003, 7]).unwrap();
        let one = source.read(Split::Train, &[40_003]).unwrap();
        assert_eq!(some.labels(), [7, 3, 7]);
        assert_eq!(&some.pixels()[PIXELS..2 * PIXELS], one.pixels());
        assert_eq!(&some.pixels()[..PIXELS], &some.pixels()[2 * PIXELS..]);
        assert_ne!(one, source.read(Split::Test, &[3]).unwrap());
        assert_ne!(one, source.read(Split::Train, &[13]).unwrap());
        assert_ne!(one, Source::Synthetic { seed: 6 }.read(Split::Train, &[40_003]).unwrap());
    }

    #[test]
    fn the_mean_colour_alone_does_not_determine_the_class() {
        let source = Source::Synthetic { seed: 1 };
        let colours = |split, range: std::ops::Range<u32>| -> Vec<(usize, [f64; 3])> {
            let examples = source.read(split, &range.collect::<Vec<_>>()).unwrap();
            let mean = |plane: &[u8]| plane.iter().map(|x| f64::from(*x)).sum::<f64>() / plane.len() as f64;
            let colour =
                |image: &[u8; PIXELS]| [0, 1, 2].map(|channel| mean(&image[channel * 1_024..][..1_024]));
            let images = examples.pixels().as_chunks().0.iter().map(colour);
            examples.labels().iter().map(|label| usize::from(*label)).zip(images).collect()
        };
        let mut centres = [[0.0; 3]; 10];
        for (class, colour) in colours(Split::Train, 0..1_000) {
            (0..3).for_each(|channel| centres[class][channel] += colour[channel] / 100.0);
        }
        let distance = |a: &[f64; 3], b: &[f64; 3]| (0..3).map(|c| (a[c] - b[c]).powi(2)).sum::<f64>();
        let test = colours(Split::Test, 0..500);
        let nearest = |colour| {
            (0..10).min_by(|a, b| distance(&centres[*a], colour).total_cmp(&distance(&centres[*b], colour)))
        };
        let right = test.iter().filter(|(class, colour)| nearest(colour) == Some(*class)).count();
        assert!(right < 400, "{right} of 500 by the nearest mean colour");
    }
}
