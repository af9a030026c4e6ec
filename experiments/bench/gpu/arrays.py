"""The shapes of the parameters of two deep models."""

Shapes = list[tuple[int, ...]]


def transformer(width: int = 768, layers: int = 12) -> Shapes:
    """The blocks of GPT-2: 12 arrays a layer, of 7 shapes."""
    d = width
    return [(d, 3 * d), (3 * d,), (d, d), (d,), (d, 4 * d), (4 * d,), (4 * d, d), *[(d,)] * 5] * layers


def resnet50(width: int = 64) -> Shapes:
    """ResNet-50 with batch norm and 1,000 classes: 161 arrays, of 28 shapes."""

    def convolution(side: int, inputs: int, outputs: int) -> Shapes:
        return [(side, side, inputs, outputs), (outputs,), (outputs,)]

    shapes, channels = convolution(7, 3, width), width
    for stage, blocks in enumerate((3, 4, 6, 3)):
        inner = width * 2**stage
        shapes += convolution(1, channels, 4 * inner)  # the shortcut
        for _ in range(blocks):
            shapes += convolution(1, channels, inner) + convolution(3, inner, inner)
            shapes += convolution(1, inner, channels := 4 * inner)
    return [*shapes, (channels, 1000), (1000,)]
