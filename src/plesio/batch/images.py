"""Decode images into arrays of shape (height, width, 3) and dtype uint8, with the orientation in which they are displayed.

All images become RGB, as in torchvision, so that they can be stacked. Gray images get three equal channels, and 16-bit gray
keeps its upper 8 bits. Transparency is dropped. Only the first frame of an animation is decoded.
"""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from PIL import Image

# Only these formats are decoded. Pillow knows more, but it runs an external program for some of them.
FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF", "PPM")
NO_WHITE = ("I", "F")  # Pillow's modes whose pixel values have no defined white


def decode(data: bytes) -> Any:
    """Return the pixels as a writable array. Raises ValueError if `data` is damaged, is not an image, or is too large.

    The limit is PIL.Image.MAX_IMAGE_PIXELS, which a program may set. A larger image is not decoded at all.
    """
    from PIL import Image, UnidentifiedImageError

    try:
        with Image.open(io.BytesIO(data), formats=FORMATS) as image:
            pixels, limit = image.width * image.height, Image.MAX_IMAGE_PIXELS
            if limit is None or pixels <= limit:
                return _to_rgb(image)
    except UnidentifiedImageError as error:
        raise ValueError(
            f"the file is not in one of the formats {', '.join(FORMATS)}, or its header is damaged"
        ) from error
    except Exception as error:  # Pillow's decoders raise many types for damaged files.
        raise ValueError(f"the image cannot be decoded: {str(error) or type(error).__name__}") from error
    raise ValueError(f"the image has {pixels:,} pixels, but PIL.Image.MAX_IMAGE_PIXELS allows {limit:,}")


def _to_rgb(image: Image.Image) -> Any:
    import numpy
    from PIL import Image, ImageOps

    upright = ImageOps.exif_transpose(image)
    if upright.mode in NO_WHITE:
        raise ValueError(f"the image's mode {upright.mode!r} does not define a value for white; convert the image to RGB")
    if upright.mode.startswith("I;16"):  # Pillow's own conversion would turn every value above 255 into white.
        upright = Image.fromarray((numpy.asarray(upright) >> 8).astype(numpy.uint8))
    upright.info.pop("transparency", None)
    return numpy.array(upright.convert("RGB"))
