//! The forward and backward passes of the model's layers, on plain `f32` slices.
//!
//! A convolution first *unfolds* the image into a matrix with one column per kernel position (im2col), and
//! then multiplies that matrix by the weights. Images are processed one at a time, so that the matrix stays
//! in the CPU cache. All code runs on the calling thread.

/// Side of a convolution kernel, in pixels.
const KERNEL: usize = 5;

/// A row-major matrix, or the transpose of one.
#[derive(Clone, Copy)]
struct Matrix<'a> {
    data: &'a [f32],
    rows: usize,
    columns: usize,
    row_stride: usize,
    column_stride: usize,
}

impl<'a> Matrix<'a> {
    fn new(data: &'a [f32], rows: usize, columns: usize) -> Self {
        assert_eq!(data.len(), rows * columns, "a matrix has rows x columns elements");
        Self { data, rows, columns, row_stride: columns, column_stride: 1 }
    }

    fn transposed(self) -> Self {
        Self {
            data: self.data,
            rows: self.columns,
            columns: self.rows,
            row_stride: self.column_stride,
            column_stride: self.row_stride,
        }
    }
}

/// Computes `out = a b`, or `out += a b` if `accumulate`. `out` is row-major.
fn multiply(out: &mut [f32], a: Matrix<'_>, b: Matrix<'_>, accumulate: bool) {
    assert_eq!(a.columns, b.rows, "inner dimensions agree");
    assert_eq!(out.len(), a.rows * b.columns, "the output has the size of the product");
    // Compute the transposed product, because the gemm library writes its result in column-major order.
    let rows = b.columns;
    let columns = a.rows;

    // SAFETY: the strides address rows x columns elements of each slice, whose lengths are checked above and in
    // `Matrix::new`; `out` is borrowed mutably, so it overlaps neither factor, and it is initialised.
    unsafe {
        gemm_f32::gemm::f32::get_gemm_fn()(
            rows,
            columns,
            a.columns,
            out.as_mut_ptr(),
            rows as isize,
            1,
            accumulate,
            b.data.as_ptr(),
            b.row_stride as isize,
            b.column_stride as isize,
            a.data.as_ptr(),
            a.row_stride as isize,
            a.column_stride as isize,
            1.0,
            1.0,
            false,
            false,
            false,
            gemm_common::Parallelism::None,
        );
    }
}

/// A layer that applies a 5x5 convolution (stride 1, no padding), 2x2 max-pooling and ReLU to square images
/// with an even side `s`. The input `x` has shape `[n, in, s, s]`, the weight `[out, in, 5, 5]` and the bias
/// `[out]`. The output has shape `[n, out, (s-4)/2, (s-4)/2]`.
///
/// The three operations are fused, because the intermediate results are large and can be recomputed per
/// image. If a pooling window has several maxima, the first receives the gradient, as in PyTorch. No gradient
/// flows where the output is 0.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConvPoolRelu {
    /// Number of channels of an input image.
    pub(super) in_channels: usize,
    /// Width and height of an input image, in pixels.
    pub(super) in_side: usize,
    /// Number of channels of the output.
    pub(super) out_channels: usize,
    /// Whether the backward pass computes the gradient of the input. The first layer does not need it,
    /// because no layer precedes it.
    pub(super) input_gradient: bool,
}

/// Working buffers for convolving one image, which are reused for every image of a batch.
struct Scratch {
    /// The image unfolded into a matrix (im2col), with one row per kernel weight and one column per output
    /// pixel.
    unfolded: Vec<f32>,
    /// The result of the convolution, with shape `[out_channels, conv_pixels]`. The backward pass overwrites
    /// it with its gradient.
    conv: Vec<f32>,
}

impl ConvPoolRelu {
    /// Side of the convolution's result, before pooling.
    fn conv_side(&self) -> usize {
        self.in_side + 1 - KERNEL
    }

    fn conv_pixels(&self) -> usize {
        self.conv_side() * self.conv_side()
    }

    /// Returns the number of input elements per image.
    fn image(&self) -> usize {
        self.in_channels * self.in_side * self.in_side
    }

    /// Returns the number of output elements per image.
    fn result(&self) -> usize {
        self.out_channels * self.conv_pixels() / 4
    }

    fn taps(&self) -> usize {
        self.in_channels * KERNEL * KERNEL
    }

    fn scratch(&self) -> Scratch {
        Scratch {
            unfolded: vec![0.0; self.taps() * self.conv_pixels()],
            conv: vec![0.0; self.out_channels * self.conv_pixels()],
        }
    }

    /// Enumerates the contiguous copies that unfolding an image consists of. Each copy is a run of
    /// `conv_side` pixels. For each run, calls `each` with its start in the unfolded matrix and its start in
    /// the image.
    fn runs(&self, mut each: impl FnMut(usize, usize)) {
        let side = self.in_side;
        let run = self.conv_side();
        let mut unfolded = 0;
        for channel in 0..self.in_channels {
            for tap in 0..KERNEL * KERNEL {
                let first = channel * side * side + (tap / KERNEL) * side + tap % KERNEL;
                for line in 0..run {
                    each(unfolded, first + line * side);
                    unfolded += run;
                }
            }
        }
    }

    /// Unfolds `image` into a matrix with one row per kernel weight and one column per output pixel (im2col).
    /// The convolution is then a single matrix product.
    fn unfold(&self, image: &[f32], unfolded: &mut [f32]) {
        let run = self.conv_side();
        self.runs(|to, from| unfolded[to..to + run].copy_from_slice(&image[from..from + run]));
    }

    /// The backward pass of [`Self::unfold`]: adds each element of `unfolded` to the pixel of `image` that it
    /// was copied from.
    fn fold(&self, unfolded: &[f32], image: &mut [f32]) {
        let run = self.conv_side();
        self.runs(|from, to| {
            for (sum, value) in image[to..to + run].iter_mut().zip(&unfolded[from..from + run]) {
                *sum += value;
            }
        });
    }

    /// Convolves one image. Leaves the result in `scratch.conv` and the unfolded image in `scratch.unfolded`.
    fn convolve(&self, image: &[f32], weight: Matrix<'_>, bias: &[f32], scratch: &mut Scratch) {
        for (plane, bias) in scratch.conv.chunks_exact_mut(self.conv_pixels()).zip(bias) {
            plane.fill(*bias);
        }
        self.unfold(image, &mut scratch.unfolded);
        let unfolded = Matrix::new(&scratch.unfolded, self.taps(), self.conv_pixels());
        multiply(&mut scratch.conv, weight, unfolded, true);
    }

    /// Returns the pooling windows: for each output element, its four indices in the convolution result.
    fn windows(&self) -> impl Iterator<Item = [usize; 4]> + use<> {
        let side = self.conv_side();
        (0..self.out_channels * side / 2).flat_map(move |line| {
            let first = 2 * line * side;
            (first..first + side).step_by(2).map(move |at| [at, at + 1, at + side, at + side + 1])
        })
    }

    /// Computes the outputs for all images in `x`.
    pub(super) fn forward(&self, x: &[f32], weight: &[f32], bias: &[f32]) -> Vec<f32> {
        let weight = Matrix::new(weight, self.out_channels, self.taps());
        let mut scratch = self.scratch();
        let mut y = vec![0.0; x.len() / self.image() * self.result()];
        for (image, result) in x.chunks_exact(self.image()).zip(y.chunks_exact_mut(self.result())) {
            self.convolve(image, weight, bias, &mut scratch);
            for (result, window) in result.iter_mut().zip(self.windows()) {
                *result = window.into_iter().fold(0.0, |largest: f32, i| largest.max(scratch.conv[i]));
            }
        }
        y
    }

    /// Returns the gradients of `x` (empty unless `input_gradient` is set), weight and bias, given the output
    /// `y` and its gradient `dy`.
    pub(super) fn backward(
        &self,
        x: &[f32],
        weight: &[f32],
        bias: &[f32],
        y: &[f32],
        dy: &[f32],
    ) -> [Vec<f32>; 3] {
        let taps = self.taps();
        let pixels = self.conv_pixels();
        let channels = self.out_channels;
        let weight = Matrix::new(weight, channels, taps);
        let mut dx = vec![0.0; if self.input_gradient { x.len() } else { 0 }];
        // Accumulate the weight gradient transposed, as `[taps, out]`. With the other layout, every matrix
        // product would have to rearrange the unfolded image.
        let mut dweight = vec![0.0; taps * channels];
        let mut dbias = vec![0.0; channels];
        let mut scratch = self.scratch();

        let results = y.chunks_exact(self.result()).zip(dy.chunks_exact(self.result()));
        for (i, (image, (y, dy))) in x.chunks_exact(self.image()).zip(results).enumerate() {
            self.convolve(image, weight, bias, &mut scratch);
            self.unpool(y, dy, &mut scratch.conv);
            for (sum, plane) in dbias.iter_mut().zip(dy_by_channel(y, dy, channels)) {
                *sum += plane;
            }
            let dconv = Matrix::new(&scratch.conv, channels, pixels);
            multiply(&mut dweight, Matrix::new(&scratch.unfolded, taps, pixels), dconv.transposed(), true);
            if self.input_gradient {
                multiply(&mut scratch.unfolded, weight.transposed(), dconv, false);
                self.fold(&scratch.unfolded, &mut dx[i * self.image()..][..self.image()]);
            }
        }

        let by_channel = (0..channels).flat_map(|channel| dweight[channel..].iter().step_by(channels));
        [dx, by_channel.copied().collect(), dbias]
    }

    /// The backward pass of pooling and ReLU: overwrites the convolution result `conv` with its gradient. In
    /// each pooling window, only the first maximum receives the gradient from `dy`.
    fn unpool(&self, y: &[f32], dy: &[f32], conv: &mut [f32]) {
        for ((y, dy), window) in y.iter().zip(dy).zip(self.windows()) {
            let mut gradient = if *y > 0.0 { *dy } else { 0.0 };
            for i in window {
                let chosen = conv[i] == *y;
                conv[i] = if chosen { gradient } else { 0.0 };
                gradient = if chosen { 0.0 } else { gradient };
            }
        }
    }
}

/// Sums an image's gradient per channel, over the elements where ReLU is active.
fn dy_by_channel<'a>(y: &'a [f32], dy: &'a [f32], channels: usize) -> impl Iterator<Item = f32> + 'a {
    let plane = y.len() / channels;
    let planes = y.chunks_exact(plane).zip(dy.chunks_exact(plane));
    planes.map(|(y, dy)| y.iter().zip(dy).map(|(y, dy)| if *y > 0.0 { *dy } else { 0.0 }).sum())
}

/// A fully connected layer. The input `x` has shape `[n, in]`, the weight `[out, in]` and the bias `[out]`.
/// The output has shape `[n, out]`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Linear {
    /// Number of inputs per example.
    pub(super) inputs: usize,
    /// Number of outputs per example.
    pub(super) outputs: usize,
}

impl Linear {
    /// Computes the outputs for all examples in `x`.
    pub(super) fn forward(&self, x: &[f32], weight: &[f32], bias: &[f32]) -> Vec<f32> {
        let n = x.len() / self.inputs;
        let weight = Matrix::new(weight, self.outputs, self.inputs);
        let mut y = bias.repeat(n);
        multiply(&mut y, Matrix::new(x, n, self.inputs), weight.transposed(), true);
        y
    }

    /// Returns the gradients of `x`, weight and bias, given the output's gradient `dy`.
    pub(super) fn backward(&self, x: &[f32], weight: &[f32], dy: &[f32]) -> [Vec<f32>; 3] {
        let n = x.len() / self.inputs;
        let mut dx = vec![0.0; x.len()];
        let mut dweight = vec![0.0; weight.len()];
        let mut dbias = vec![0.0; self.outputs];
        for row in dy.chunks_exact(self.outputs) {
            dbias.iter_mut().zip(row).for_each(|(sum, value)| *sum += value);
        }
        let dy = Matrix::new(dy, n, self.outputs);
        multiply(&mut dx, dy, Matrix::new(weight, self.outputs, self.inputs), false);
        multiply(&mut dweight, dy.transposed(), Matrix::new(x, n, self.inputs), false);
        [dx, dweight, dbias]
    }
}
