"""Generates the synthetic images on which `nano`, the small bundled ViT, is pretrained.

Each object is a class. There are two kinds:

* 300 closed contours, r(θ) = 1 + Σ_k a_k cos(kθ + φ_k); a class is its amplitudes and phases;
* 40 symbols rendered from the fonts that matplotlib bundles: the letters K L M N P Q R S T U V W
  X Y Z m n q r t, the signs & # % ? @ $ + = < > * !, and Γ Θ Π Σ Φ Ψ Ω λ. No letter A–J in either
  case, no digit, and neither O, o nor l, which many fonts draw like digits.

Both are drawn from signed distance fields, which give each point's distance to the outline and are
positive inside. The two kinds therefore share the code for strokes and blur. An object is placed,
warped and drawn over a background of gratings, noise and smooth random fields. No photograph and no
image of a data set is read.

`make_shapes` creates the geometry of all classes once, and `batch` renders the images of one step.
The numeric ranges and probabilities in the code are the parameters of this random distribution.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d, grid_sample, interpolate

from fedscale.core.seeds import stream

SIDE = 32
"""Image height and width, in pixels."""
CONTOURS = 300
SYMBOLS = "KLMNPQRSTUVWXYZmnqrt&#%?@$+=<>*!ΓΘΠΣΦΨΩλ"
CLASSES = CONTOURS + len(SYMBOLS)
SYMBOL_SHARE = 0.25
HARMONICS = 8
"""The most cosine terms in a contour's radius."""
ANGLES = 256
"""Number of angles at which a contour's radius is tabulated."""
# Fonts of matplotlib with the ordinary Unicode letters; the cm* family has its own encodings.
_FONTS = ("DejaVuSans*.ttf", "DejaVuSerif*.ttf", "STIXGeneral*.ttf")
_CELL = 64
"""Side, in pixels, of the square in which a symbol is drawn."""
_HALF = 22
"""Half of a symbol's larger side in that square, which leaves a margin for thick strokes."""


@dataclass(frozen=True)
class Shapes:
    """The geometry of the synthetic shapes (closed contours and glyphs) used for pretraining.

    Attributes:
        radius: (300, 256) each contour's radius r at 256 angles θ, scaled to a maximum of 1.
        slope: (300, 256) the derivative dr/dθ at the same angles.
        symbols: (n, 1, 32, 32) signed distances of every symbol in every font, positive inside,
            in units of half the symbol's larger side.
        first: (41,) offsets into `symbols`: symbol i has the rows `first[i] : first[i + 1]`, one
            for each font.
    """

    radius: Tensor
    slope: Tensor
    symbols: Tensor
    first: np.ndarray


def make_shapes(seed: int) -> Shapes:
    """Create the shapes that serve as pretraining classes: random contours and font symbols."""
    rng = stream(seed, "pretrain")
    order = np.arange(1, HARMONICS + 1)  # the k of each cosine term
    amplitude = rng.normal(size=(CONTOURS, HARMONICS)) * 0.55 / np.sqrt(order)
    # Each contour keeps only its first 2 to 8 harmonics, so some are plain and others intricate.
    amplitude *= order <= rng.integers(2, HARMONICS + 1, size=(CONTOURS, 1))
    # The first harmonic mostly moves a contour off its centre.
    amplitude[:, 0] *= 0.3
    phase = rng.uniform(0, 2 * np.pi, size=(CONTOURS, HARMONICS))
    angle = np.arange(ANGLES) * 2 * np.pi / ANGLES
    # `cosine_argument` is kθ + φ_k with shape (contours, harmonics, angles). Summing over the
    # harmonics gives r(θ) and its derivative, both with shape (contours, angles).
    cosine_argument = order[:, None] * angle + phase[..., None]
    radius = 1 + (amplitude[..., None] * np.cos(cosine_argument)).sum(1)
    slope = -(amplitude[..., None] * order[:, None] * np.sin(cosine_argument)).sum(1)
    # The radius must be positive, or the outline would cross itself. It is replaced by a smooth
    # version of max(r, 0), namely (r + √(r² + 0.09)) / 2. By the chain rule, this multiplies the
    # slope by (1 + r / √(r² + 0.09)) / 2.
    root = np.sqrt(radius**2 + 0.09)
    positive_radius = (radius + root) / 2
    slope = slope * (1 + radius / root) / 2
    max_radius = positive_radius.max(1, keepdims=True)
    symbols, first = _symbols()
    return Shapes(tensor(positive_radius / max_radius), tensor(slope / max_radius), symbols, first)


def sample_labels(rng: np.random.Generator, count: int) -> np.ndarray:
    """Sample class labels for `count` synthetic pretraining images.

    A label is a uniformly chosen font symbol with probability 0.25, and otherwise a uniformly
    chosen contour shape.
    """
    contour = rng.integers(0, CONTOURS, size=count)
    symbol = rng.integers(CONTOURS, CLASSES, size=count)
    return np.where(rng.random(count) < SYMBOL_SHARE, symbol, contour)


def batch(
    known: Shapes, seed: int, step: int, count: int, easy: float = 0.0
) -> tuple[Tensor, Tensor]:
    """Generate the synthetic images and labels of one pretraining step, deterministically.

    Args:
        known: the class geometry from `make_shapes`.
        seed: the run's seed.
        step: number of the step, from 1.
        count: the batch size B.
        easy: the fraction of images that show a grey object on black, without augmentation.

    Returns:
        Images (B, 3, 32, 32) float32 in 0..1 and labels (B,) int64.
    """
    rng = stream(seed, "pretrain", step)
    labels = sample_labels(rng, count)
    return render(known, labels, rng, easy), torch.from_numpy(labels)


def render(known: Shapes, labels: np.ndarray, rng: np.random.Generator, easy: float) -> Tensor:
    """Render one synthetic 32×32 RGB image for each class label.

    `easy` is the fraction of images that show a grey shape on black, without augmentation.
    """
    count = len(labels)
    # `mask` (count, 1, 32, 32) is the object's opacity, from 0 to 1. The textures of the background
    # and of the object have shape (count, 3, 32, 32).
    mask = _mask(_distance_field(known, labels, rng), labels, rng)[:, None]
    background = texture(count, rng, plain=0.35)
    foreground = texture(count, rng, plain=0.6)
    foreground = _ensure_contrast(foreground, background)
    # The object is either painted over the background, or blended by absolute difference.
    painted = background * (1 - mask) + foreground * mask
    difference = (background - mask * (0.4 + 0.6 * foreground)).abs()
    images = torch.where(_bernoulli(rng, count, 0.5), painted, difference)
    grey_on_black = mask * (0.3 + 0.7 * foreground.mean(1, keepdim=True))
    is_easy = _bernoulli(rng, count, easy)
    return torch.where(is_easy, grey_on_black, _augment(images, rng))


def _distance_field(geometry: Shapes, labels: np.ndarray, rng: np.random.Generator) -> Tensor:
    """Draw each label's shape at a random position, size and angle, as a signed distance field.

    Each pixel of the result (batch, 32, 32) holds its distance to the outline, positive inside.
    """
    count = len(labels)
    coordinates = _coordinates(count, rng)  # (count, 2, 32, 32): each pixel's x and y, warped
    per_image = (count, 1, 1)
    size = _uniform(rng, per_image, 7.0, 14.5)  # half of the shape's extent, in pixels
    # A shape moves by up to 5 pixels, and a large one by less, so that it stays in the image.
    shift = _uniform(rng, (count, 2, 1, 1), -1, 1) * (16.5 - size)[:, None].clamp(max=5)
    angle = _uniform(rng, per_image, -0.4, 0.4)
    shear = _uniform(rng, per_image, -0.25, 0.25)
    aspect = _uniform(rng, per_image, -0.25, 0.25).exp()
    # Transform the pixel coordinates to the shape's own: shift, rotate, shear, stretch and scale.
    # In the end, `x` and `y` are (count, 32, 32), and the shape lies between −1 and 1.
    x, y = (coordinates - shift).unbind(1)
    cos = angle.cos()
    sin = angle.sin()
    rotated_x = cos * x + sin * y
    rotated_y = cos * y - sin * x
    x = (rotated_x + shear * rotated_y) * aspect
    y = rotated_y / aspect
    x = x / size
    y = y / size

    field = torch.empty(count, SIDE, SIDE)
    is_contour = torch.from_numpy(labels < CONTOURS)
    contour = torch.from_numpy(labels)[is_contour]
    field[is_contour] = _contour(geometry, contour, x[is_contour], y[is_contour])

    # Each symbol is drawn in a random one of the fonts that have it; `glyph` is that font's row in
    # `geometry.symbols`.
    symbol = labels[labels >= CONTOURS] - CONTOURS
    glyph = torch.from_numpy(rng.integers(geometry.first[symbol], geometry.first[symbol + 1]))
    # `grid_sample` puts the edges of a glyph's square at ±1. The symbol fills only the fraction
    # 2 · _HALF / _CELL of that square's side, so the coordinates shrink by this factor.
    grid = torch.stack((x[~is_contour], y[~is_contour]), dim=-1) * (2 * _HALF / _CELL)
    drawn = grid_sample(geometry.symbols[glyph], grid, padding_mode="border", align_corners=False)
    field[~is_contour] = drawn[:, 0]
    return field * size  # This converts the distances to pixels.


def _contour(geometry: Shapes, labels: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Return the signed distances of the points (x, y) to the contours of the given classes.

    `labels` has one class per image. `x`, `y` and the result have shape (images, height, width).
    """
    # A point has the polar coordinates (ρ, θ). The tables give r(θ) and dr/dθ at its angle.
    rho = (x.square() + y.square()).sqrt()
    table_position = torch.atan2(y, x) * (ANGLES / (2 * torch.pi))
    index = (table_position.floor().long() % ANGLES).flatten(1)
    radius = geometry.radius[labels].gather(1, index).view_as(x)
    slope = geometry.slope[labels].gather(1, index).view_as(x)
    # The function g = r(θ) − ρ is 0 on the outline, so g / |∇g| is the distance to first order. The
    # gradient has the radial component −1 and the angular component (dr/dθ) / ρ. The clamp keeps
    # the latter finite at the centre.
    angular_gradient = slope / rho.clamp(min=0.15)
    return (radius - rho) * (1 + angular_gradient.square()).rsqrt()


def _mask(field: Tensor, labels: np.ndarray, rng: np.random.Generator) -> Tensor:
    """Convert the shapes' signed distance fields to opacity masks (batch, 32, 32).

    Each shape is randomly drawn filled, as an outline or as nested rings.
    """
    count = len(labels)
    per_image = (count, 1, 1)
    dilation = _uniform(rng, per_image, -0.5, 1.3)
    half_line_width = _uniform(rng, per_image, 0.5, 1.8)
    ring_spacing = _uniform(rng, per_image, 3.0, 7.0)
    softness = _uniform(rng, per_image, -0.5, 0.8).exp()
    # Symbols are outlined with probability 0.2. Contours are outlined with probability 0.35 and
    # ringed with probability 0.15. All other shapes are filled.
    style = rng.random(count)
    is_symbol = labels >= CONTOURS
    is_outlined = torch.from_numpy(style < np.where(is_symbol, 0.2, 0.35)).view(per_image)
    is_ringed = torch.from_numpy(~is_symbol & (style > 0.85)).view(per_image)

    # Each style has its own signed distance, which is positive on the pixels that it paints.
    filled = field + dilation
    outline = half_line_width - field.abs()
    # The rings lie where `field` is a multiple of `ring_spacing`. The minimum removes the rings
    # outside the shape, so the outline is the outermost one.
    to_nearest_ring = (field + ring_spacing / 2).remainder(ring_spacing) - ring_spacing / 2
    rings = torch.minimum(half_line_width - to_nearest_ring.abs(), field + half_line_width)
    signed_distance = torch.where(is_ringed, rings, torch.where(is_outlined, outline, filled))
    return torch.sigmoid(3 * signed_distance / softness)


def texture(count: int, rng: np.random.Generator, *, plain: float) -> Tensor:
    """Sample `count` random 32×32 RGB textures from colours, smooth gradients, stripes and noise.

    `plain` is the probability that a texture is one uniform colour.
    """
    per_image = (count, 1, 1, 1)
    colour = _uniform(rng, (count, 3, 1, 1), 0, 1)
    grey = _uniform(rng, per_image, 0, 1)
    # Some grey levels are stretched, so that pure black and white are common.
    grey = torch.where(_bernoulli(rng, count, 0.4), (4 * grey - 1.5).clamp(0, 1), grey)
    colour = torch.where(_bernoulli(rng, count, 0.35), grey.expand_as(colour), colour)
    # Upsampling a small grid of noise gives a random field; a finer grid gives a rougher one.
    smooth = _upsample(_normal(rng, (count, 3, 5, 5)))
    rough = _upsample(_normal(rng, (count, 3, 12, 12)))
    # A grating is a sine wave in a random direction. Amplifying and clipping it sharpens the
    # stripes, which then get a random colour.
    coordinates = _pixel_grid()
    angle = _uniform(rng, per_image, 0, 2 * np.pi)
    frequency = _uniform(rng, per_image, np.log(0.25), np.log(2.2)).exp()
    distance_along_wave = coordinates[0] * angle.cos() + coordinates[1] * angle.sin()
    grating = torch.sin(distance_along_wave * frequency + _uniform(rng, per_image, 0, 2 * np.pi))
    grating = grating * _uniform(rng, per_image, 0, 1.5).exp()
    grating = grating.clamp(-1, 1) * _uniform(rng, (count, 3, 1, 1), -0.5, 0.5)
    noise = _normal(rng, (count, 3, SIDE, SIDE))
    pattern = _strength(rng, count, probability=0.7, maximum=0.35) * smooth
    pattern = pattern + _strength(rng, count, probability=0.5, maximum=0.25) * rough
    pattern = pattern + _strength(rng, count, probability=0.4, maximum=1.0) * grating
    pattern = pattern + _strength(rng, count, probability=0.3, maximum=0.2) * noise
    return (colour + pattern * _bernoulli(rng, count, 1 - plain)).clamp(0, 1)


def _ensure_contrast(foreground: Tensor, background: Tensor) -> Tensor:
    """Brighten or darken each foreground whose mean colour is too similar to its background's."""
    mean = background.mean((2, 3), keepdim=True)
    gap = foreground.mean((2, 3), keepdim=True) - mean
    low_contrast = gap.square().sum(1, keepdim=True).sqrt() < 0.35
    return (foreground + torch.where(mean < 0.5, 0.45, -0.45) * low_contrast).clamp(0, 1)


def _augment(images: Tensor, rng: np.random.Generator) -> Tensor:
    """Randomly apply downsampling, greyscale, inversion, contrast changes and noise."""
    count = len(images)
    coarse = interpolate(avg_pool2d(images, 4), scale_factor=4, mode="bilinear")
    half = interpolate(avg_pool2d(images, 2), scale_factor=2, mode="bilinear")
    draw = torch.from_numpy(rng.random(count)).view(count, 1, 1, 1)
    images = torch.where(draw < 0.15, coarse, torch.where(draw < 0.3, half, images))
    grey = images.mean(1, keepdim=True).expand_as(images)
    images = torch.where(_bernoulli(rng, count, 0.3), grey, images)
    images = torch.where(_bernoulli(rng, count, 0.2), 1 - images, images)
    gain = _uniform(rng, (count, 1, 1, 1), 0.6, 1.3)
    offset = _uniform(rng, (count, 1, 1, 1), 0, 1)
    # A gain below 1 compresses the values, and the offset then shifts them within 0..1.
    images = images * gain + offset * (1 - gain).clamp(min=0)
    noise = _normal(rng, tuple(images.shape)) * _strength(rng, count, probability=0.4, maximum=0.08)
    return (images + noise).clamp(0, 1)


def _coordinates(count: int, rng: np.random.Generator) -> Tensor:
    """Return `count` randomly warped grids of pixel coordinates, for elastic distortion of shapes.

    The result has shape (count, 2, 32, 32), with the origin at the image centre.
    """
    bend = _normal(rng, (count, 2, 4, 4)) * _uniform(rng, (count, 1, 1, 1), 0, 1.0)
    return _pixel_grid() + _upsample(bend)


def _upsample(grids: Tensor) -> Tensor:
    """Interpolate a batch of small grids to the size of the images."""
    return interpolate(grids, size=(SIDE, SIDE), mode="bilinear", align_corners=True)


def _pixel_grid() -> Tensor:
    """Return the x and y coordinates (2, 32, 32) of the pixels, relative to the image centre."""
    axis = torch.arange(SIDE, dtype=torch.float32) - (SIDE - 1) / 2
    return torch.stack(torch.meshgrid(axis, axis, indexing="xy"))


def _symbols() -> tuple[Tensor, np.ndarray]:
    """Return the fields `symbols` and `first` of `Shapes`."""
    import matplotlib
    from matplotlib.ft2font import FT2Font

    folder = Path(matplotlib.get_data_path()) / "fonts" / "ttf"
    files = sorted(file for pattern in _FONTS for file in folder.glob(pattern))
    charmaps = {file: FT2Font(str(file)).get_charmap() for file in files}
    fields = []
    offsets = [0]
    for symbol in SYMBOLS:
        font_files = [file for file in files if ord(symbol) in charmaps[file]]
        if not font_files:
            raise RuntimeError(
                f"none of matplotlib's fonts in {folder} has the symbol {symbol!r}, which the "
                "pretraining images need; reinstall matplotlib"
            )
        fields += [_distances(symbol, file) for file in font_files]
        offsets.append(len(fields))
    return tensor(np.stack(fields)[:, None]), np.array(offsets)


def _distances(symbol: str, file: Path) -> np.ndarray:
    """Return the signed distance field (32, 32) of a symbol in the font `file`."""
    from PIL import Image, ImageDraw, ImageFont
    from scipy.ndimage import distance_transform_edt

    font = ImageFont.truetype(str(file), 96)
    left, top, right, bottom = font.getbbox(symbol)
    glyph = Image.new("L", (int(right - left), int(bottom - top)))
    ImageDraw.Draw(glyph).text((-left, -top), symbol, fill=255, font=font)
    scale = 2 * _HALF / max(glyph.size)
    width, height = (max(1, round(side * scale)) for side in glyph.size)
    cell = Image.new("L", (_CELL, _CELL))
    cell.paste(glyph.resize((width, height)), ((_CELL - width) // 2, (_CELL - height) // 2))
    inside = np.asarray(cell) > 127
    # The transform gives each true pixel its distance to the nearest false one, and others 0.
    distance = distance_transform_edt(inside) - distance_transform_edt(~inside)
    # Average 2×2 blocks of pixels, and measure in units of half the symbol's size.
    return distance.reshape(_CELL // 2, 2, _CELL // 2, 2).mean((1, 3)) / _HALF


def tensor(array: np.ndarray) -> Tensor:
    """Return an array as a contiguous float32 tensor."""
    return torch.from_numpy(np.ascontiguousarray(array, dtype=np.float32))


def _uniform(rng: np.random.Generator, shape: tuple[int, ...], low: float, high: float) -> Tensor:
    return torch.from_numpy(rng.random(shape, dtype=np.float32)) * (high - low) + low


def _normal(rng: np.random.Generator, shape: tuple[int, ...]) -> Tensor:
    return torch.from_numpy(rng.standard_normal(shape, dtype=np.float32))


def _bernoulli(rng: np.random.Generator, count: int, probability: float) -> Tensor:
    """Return a mask (count, 1, 1, 1) that selects each image with the given probability."""
    return torch.from_numpy(rng.random(count) < probability).view(count, 1, 1, 1)


def _strength(rng: np.random.Generator, count: int, probability: float, maximum: float) -> Tensor:
    """Sample the strength of a random image effect for `count` images, as (count, 1, 1, 1).

    With the given probability, the strength is uniform in [0, maximum]; otherwise it is 0.
    """
    return _bernoulli(rng, count, probability) * _uniform(rng, (count, 1, 1, 1), 0, maximum)
