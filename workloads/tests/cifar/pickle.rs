//! Example input in the format of CIFAR-10's Python version.

/// Builds the part of a file before the images, as Python 2 writes it, with the given labels.
pub(super) fn head(labels: &[u8]) -> Vec<u8> {
    let mut head =
        b"\x80\x02}q\x01(U\x0bbatch_labelq\x02U\x15training batch 1 of 5q\x03U\x06labelsq\x04]q\x05".to_vec();
    for some in labels.chunks(1000) {
        head.push(b'(');
        head.extend(some.iter().flat_map(|label| [b'K', *label]));
        head.push(b'e');
    }
    head.extend(b"U\x04dataq\x06cnumpy.core.multiarray\n_reconstruct\nq\x07cnumpy\nndarray\nq\x08K\x00\x85U\x01b\x87Rq\x09(K\x01");
    head.extend(
        b"M\x10'M\x00\x0c\x86cnumpy\ndtype\nq\x0aU\x02u1K\x00K\x01\x87Rq\x0b(K\x03U\x01|NNNJ\xff\xff\xff\xff",
    );
    head.extend(b"J\xff\xff\xff\xffK\x00tb\x89T");
    head.extend((10_000 * 3072_u32).to_le_bytes());
    head
}
