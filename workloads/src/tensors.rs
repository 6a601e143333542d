//! Writes model parameters as `.safetensors`, and reads them from such files or from NumPy `.npz` files.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{Cursor, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use replication::MAX_PARAMETER_BYTES;
pub use safetensors::Dtype;
use safetensors::tensor::TensorView;
use safetensors::{SafeTensors, serialize};
use tempfile::NamedTempFile;
use zip::ZipArchive;

use crate::federated::model::{self, TENSORS};

/// The magic bytes at the start of an `.npy` file. The format version follows.
const NPY_MAGIC: &[u8] = b"\x93NUMPY";

/// The NumPy name of each element type, little-endian.
const TYPES: [(Dtype, &str); 13] = [
    (Dtype::BOOL, "|b1"),
    (Dtype::I8, "|i1"),
    (Dtype::U8, "|u1"),
    (Dtype::I16, "<i2"),
    (Dtype::U16, "<u2"),
    (Dtype::F16, "<f2"),
    (Dtype::I32, "<i4"),
    (Dtype::U32, "<u4"),
    (Dtype::F32, "<f4"),
    (Dtype::I64, "<i8"),
    (Dtype::U64, "<u8"),
    (Dtype::F64, "<f8"),
    (Dtype::C64, "<c8"),
];

/// An error while reading or writing a tensor file. The message does not include the file's path.
#[derive(Debug, thiserror::Error)]
pub enum TensorError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("the file name must end in .npz or .safetensors")]
    UnknownFormat,
    #[error("not a valid {format} file: {reason}")]
    Invalid { format: &'static str, reason: String },
    /// An array has an unsupported element type or memory order, or the file is too large.
    #[error("{name} {problem}")]
    Unsupported { name: String, problem: String },
    #[error("the model needs {0}")]
    OtherModel(String),
}

impl TensorError {
    fn npz(reason: impl ToString) -> Self {
        Self::Invalid { format: ".npz", reason: reason.to_string() }
    }

    fn safetensors(reason: impl ToString) -> Self {
        Self::Invalid { format: ".safetensors", reason: reason.to_string() }
    }
}

/// A named multi-dimensional array.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tensor {
    /// The name, as in a PyTorch state dict.
    pub name: String,
    pub dtype: Dtype,
    /// The length of each dimension. Empty for a scalar.
    pub shape: Vec<usize>,
    /// The elements, little-endian, in row-major order.
    pub bytes: Vec<u8>,
}

/// A file format, selected by the file extension.
#[derive(Clone, Copy)]
enum Format {
    Npz,
    Safetensors,
}

impl Format {
    fn of(path: &Path) -> Result<Self, TensorError> {
        match path.extension().and_then(|end| end.to_str()) {
            Some("npz") => Ok(Self::Npz),
            Some("safetensors") => Ok(Self::Safetensors),
            _ => Err(TensorError::UnknownFormat),
        }
    }
}

/// Splits the bytes of a checkpoint into tensors. Safetensors data and parameters of the built-in model yield
/// named tensors. Anything else becomes one array named `parameters`: `f32` if the length is a multiple of 4,
/// otherwise `u8`.
#[must_use]
pub fn of_checkpoint(bytes: &[u8]) -> Vec<Tensor> {
    if let Ok(file) = SafeTensors::deserialize(bytes) {
        return tensors_of(&file);
    }
    let floats = |name: &str, shape: Vec<usize>, bytes: &[u8]| Tensor {
        name: name.into(),
        dtype: Dtype::F32,
        shape,
        bytes: bytes.into(),
    };
    if model::decode(bytes).is_ok() {
        let of = |tensor: &model::TensorSpec| {
            let range = tensor.range();
            floats(tensor.name, tensor.shape.into(), &bytes[range.start * 4..range.end * 4])
        };
        return TENSORS.iter().map(of).collect();
    }
    if bytes.len().is_multiple_of(4) {
        return vec![floats("parameters", vec![bytes.len() / 4], bytes)];
    }
    vec![Tensor {
        name: "parameters".into(),
        dtype: Dtype::U8,
        shape: vec![bytes.len()],
        bytes: bytes.into(),
    }]
}

fn tensors_of(file: &SafeTensors<'_>) -> Vec<Tensor> {
    let read = |(name, view): (String, TensorView<'_>)| Tensor {
        name,
        dtype: view.dtype(),
        shape: view.shape().into(),
        bytes: view.data().into(),
    };
    let mut tensors: Vec<Tensor> = file.tensors().into_iter().map(read).collect();
    tensors.sort_by(|one, other| one.name.cmp(&other.name));
    tensors
}

/// Writes `tensors` to a new `.safetensors` file at `path`.
///
/// # Errors
/// Fails if a tensor's bytes do not match its shape, or the file cannot be created. An existing file is never
/// overwritten.
pub fn write(path: &Path, tensors: &[Tensor]) -> Result<(), TensorError> {
    let views = tensors.iter().map(|tensor| {
        let view = TensorView::new(tensor.dtype, tensor.shape.clone(), &tensor.bytes);
        view.map(|view| (tensor.name.as_str(), view)).map_err(TensorError::safetensors)
    });
    let bytes = serialize(views.collect::<Result<Vec<_>, _>>()?, None).map_err(TensorError::safetensors)?;

    // Write to a temporary file first, so that `path` never holds a partial file.
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(folder)?;
    file.write_all(&bytes)?;
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    file.persist_noclobber(path).map_err(|error| error.error)?;
    Ok(())
}

/// Reads all arrays from an `.npz` or `.safetensors` file.
///
/// # Errors
/// Fails if the extension is unknown, or the file is unreadable, malformed, too large or uses an unsupported
/// array type.
pub fn read(path: &Path) -> Result<Vec<Tensor>, TensorError> {
    let format = Format::of(path)?;
    let length = fs::metadata(path)?.len();
    // Allow files up to twice the parameter limit, because a file also contains names and headers.
    if length > 2 * MAX_PARAMETER_BYTES {
        let problem = format!("more than the {MAX_PARAMETER_BYTES} bytes of the largest checkpoint");
        return Err(TensorError::Unsupported { name: format!("{length} bytes are"), problem });
    }
    decode(format, fs::read(path)?)
}

fn decode(format: Format, bytes: Vec<u8>) -> Result<Vec<Tensor>, TensorError> {
    if matches!(format, Format::Safetensors) {
        let file = SafeTensors::deserialize(&bytes).map_err(TensorError::safetensors)?;
        return Ok(tensors_of(&file));
    }
    let mut archive = ZipArchive::new(Cursor::new(bytes)).map_err(TensorError::npz)?;
    let mut left = MAX_PARAMETER_BYTES;
    let mut tensors = Vec::new();
    for index in 0..archive.len() {
        let file = archive.by_index(index).map_err(TensorError::npz)?;
        let name = file.name().map_err(TensorError::npz)?;
        let name = name.strip_suffix(".npy").unwrap_or(&name).to_owned();
        let mut content = Vec::new();
        file.take(left + 1).read_to_end(&mut content)?;
        left = left.checked_sub(content.len() as u64).ok_or_else(|| {
            TensorError::npz(format_args!("more than {MAX_PARAMETER_BYTES} bytes when unpacked"))
        })?;
        tensors.push(npy(name, &content)?);
    }
    Ok(tensors)
}

/// Tries to parse `bytes` in each format and returns the first success. Used by fuzz targets.
#[cfg(feature = "fuzz")]
#[doc(hidden)]
#[must_use]
pub fn read_any(bytes: &[u8]) -> Option<Vec<Tensor>> {
    [Format::Npz, Format::Safetensors].into_iter().find_map(|format| decode(format, bytes.into()).ok())
}

/// Reads an `.npy` file.
fn npy(name: String, content: &[u8]) -> Result<Tensor, TensorError> {
    let invalid = || TensorError::npz(format_args!("{name} is not an array of numbers"));
    let rest = content.strip_prefix(NPY_MAGIC).ok_or_else(invalid)?;
    let (version, rest) = rest.split_at_checked(2).ok_or_else(invalid)?;
    let (length, rest) = rest.split_at_checked(if version[0] == 1 { 2 } else { 4 }).ok_or_else(invalid)?;
    let length = length.iter().rev().fold(0, |length, byte| length << 8 | usize::from(*byte));
    let (header, bytes) = rest.split_at_checked(length).ok_or_else(invalid)?;
    let header = str::from_utf8(header).map_err(|_| invalid())?;

    let after = |key: &str| header.split_once(key).map(|(_, value)| value.trim_start());
    let kind = after("'descr':").and_then(|value| value.split('\'').nth(1)).ok_or_else(invalid)?;
    let unsupported = |problem: String| TensorError::Unsupported { name: name.clone(), problem };
    let (dtype, _) = TYPES
        .into_iter()
        .find(|(_, known)| *known == kind)
        .ok_or_else(|| unsupported(format!("has unsupported type {kind}; convert it to float32")))?;

    let shape = after("'shape':").and_then(|value| value.strip_prefix('(')?.split(')').next());
    let lengths = shape.ok_or_else(invalid)?.split(',').map(str::trim).filter(|length| !length.is_empty());
    let shape: Vec<usize> = lengths.map(str::parse).collect::<Result<_, _>>().map_err(|_| invalid())?;
    let columns_first = after("'fortran_order':").is_some_and(|value| value.starts_with("True"));
    if columns_first && shape.len() > 1 {
        return Err(unsupported("is in column-major order; apply np.ascontiguousarray() first".into()));
    }

    // Check that the data length matches the shape and element type.
    TensorView::new(dtype, shape.clone(), bytes).map_err(|_| invalid())?;
    Ok(Tensor { name, dtype, shape, bytes: bytes.into() })
}

/// Reads the parameters of the built-in model from a file of named arrays, as written by a run or by PyTorch.
///
/// # Errors
/// Fails like [`read`], or if an array is missing, has the wrong shape or type, or contains a non-finite
/// value.
pub fn read_model(path: &Path) -> Result<Vec<f32>, TensorError> {
    let found: BTreeMap<String, Tensor> =
        read(path)?.into_iter().map(|tensor| (tensor.name.clone(), tensor)).collect();
    let mut parameters = Vec::with_capacity(model::PARAMETERS);
    for wanted in &TENSORS {
        let fits = |tensor: &&Tensor| tensor.shape == wanted.shape;
        let tensor = found.get(wanted.name).filter(fits).ok_or_else(|| {
            TensorError::OtherModel(format!("an array {} of shape {:?}", wanted.name, wanted.shape))
        })?;

        match tensor.dtype {
            Dtype::F32 => parameters
                .extend(tensor.bytes.as_chunks().0.iter().map(|element| f32::from_le_bytes(*element))),
            Dtype::F64 => parameters
                .extend(tensor.bytes.as_chunks().0.iter().map(|element| f64::from_le_bytes(*element) as f32)),
            other => {
                let problem = format!("has type {other:?}; convert it to float32");
                return Err(TensorError::Unsupported { name: tensor.name.clone(), problem });
            }
        }
    }

    model::check(&parameters).map_err(|error| TensorError::OtherModel(format!("finite values: {error}")))?;
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_round_trip() {
        let folder = tempfile::tempdir().unwrap();
        let parameters = model::initial(7);
        let tensors = of_checkpoint(&model::encode(parameters.clone()).unwrap());
        assert_eq!((tensors.len(), tensors[0].name.as_str()), (10, "conv1.weight"));
        let path = folder.path().join("model.safetensors");
        write(&path, &tensors).unwrap();
        assert_eq!(read_model(&path).unwrap(), parameters);
        let error = write(&path, &tensors).unwrap_err().to_string();
        assert!(error.contains("exists"), "{error}");
    }

    #[test]
    fn files_that_do_not_hold_the_model_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("other.safetensors");
        write(&path, &of_checkpoint(&[1, 2, 3])).unwrap();
        assert_eq!(read(&path).unwrap()[0].shape, [3]);
        let error = read_model(&path).unwrap_err().to_string();
        assert_eq!(error, "the model needs an array conv1.weight of shape [6, 3, 5, 5]");
        let path = path.with_extension("npz");
        fs::write(&path, "no archive").unwrap();
        assert!(matches!(read(&path), Err(TensorError::Invalid { format: ".npz", .. })));
        assert!(matches!(read(Path::new("model.pt")), Err(TensorError::UnknownFormat)));
    }

    /// The input is what numpy 2.4.6 writes for `np.save(file, np.array([1.5]))`.
    #[test]
    fn reads_arrays_written_by_numpy() {
        let header = format!("{:<117}\n", "{'descr': '<f8', 'fortran_order': False, 'shape': (1,), }");
        let mut content = b"\x93NUMPY\x01\x00\x76\x00".to_vec();
        content.extend_from_slice(header.as_bytes());
        content.extend_from_slice(&1.5f64.to_le_bytes());
        let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
        archive.start_file("a.npy", zip::write::SimpleFileOptions::default()).unwrap();
        archive.write_all(&content).unwrap();

        let tensor = decode(Format::Npz, archive.finish().unwrap().into_inner()).unwrap().remove(0);
        assert_eq!(tensor.name, "a");
        assert_eq!(tensor.bytes, 1.5f64.to_le_bytes());
        assert_eq!((tensor.dtype, tensor.shape), (Dtype::F64, vec![1]));
        content.pop();
        assert!(npy("a".into(), &content).is_err());
    }
}
