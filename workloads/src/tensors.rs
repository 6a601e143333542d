//! Writes model parameters as a `.safetensors` file, which PyTorch and NumPy can load.

use std::borrow::Cow;
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensorError, SafeTensors, serialize};
use tempfile::NamedTempFile;

use crate::federated::model::{self, TENSORS};

/// Writes the bytes of a checkpoint to a new `.safetensors` file. Bytes in that format are kept, the built-in
/// model gets the names of its PyTorch state dict, and anything else becomes one byte array, `parameters`.
///
/// # Errors
/// The file exists or cannot be written.
pub fn write(path: &Path, checkpoint: &[u8]) -> io::Result<()> {
    let bytes = encode(checkpoint).map_err(io::Error::other)?;

    // Write to a temporary file first, so that `path` never holds a partial file.
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(folder)?;
    file.write_all(&bytes)?;
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    file.persist_noclobber(path)?;
    Ok(())
}

fn encode(checkpoint: &[u8]) -> Result<Cow<'_, [u8]>, SafeTensorError> {
    if SafeTensors::deserialize(checkpoint).is_ok() {
        return Ok(checkpoint.into());
    }

    let mut views = Vec::new();
    if checkpoint.len() == model::ENCODED_BYTES {
        for tensor in &TENSORS {
            let range = tensor.range();
            let bytes = &checkpoint[range.start * size_of::<f32>()..range.end * size_of::<f32>()];
            views.push((tensor.name, TensorView::new(Dtype::F32, tensor.shape.into(), bytes)?));
        }
    } else {
        views.push(("parameters", TensorView::new(Dtype::U8, vec![checkpoint.len()], checkpoint)?));
    }
    serialize(views, None).map(Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_model_is_written_as_a_state_dict_and_never_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.safetensors");
        let checkpoint = model::encode(model::initial(7)).unwrap();
        write(&path, &checkpoint).unwrap();
        assert_eq!(write(&path, &[]).unwrap_err().kind(), io::ErrorKind::AlreadyExists);

        let bytes = std::fs::read(&path).unwrap();
        let file = SafeTensors::deserialize(&bytes).unwrap();
        assert_eq!(file.tensor("conv1.weight").unwrap().shape(), [6, 3, 5, 5]);
        assert_eq!(TENSORS.map(|tensor| file.tensor(tensor.name).unwrap().data()).concat(), checkpoint);
    }

    #[test]
    fn other_bytes_become_one_array_and_safetensors_are_kept() {
        let bytes = encode(&[1, 2, 3]).unwrap();
        assert_eq!(SafeTensors::deserialize(&bytes).unwrap().tensor("parameters").unwrap().data(), [1, 2, 3]);
        assert_eq!(encode(&bytes).unwrap(), bytes);
    }
}
