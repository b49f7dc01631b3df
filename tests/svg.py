"""The shapes of the benchmarks' charts. Coordinates are pixels from the top left corner."""

import html


def text(x, y, words, more=""):
    return f'<text x="{x:.0f}" y="{y:.0f}" {more}>{html.escape(words)}</text>'


def box(x, y, across, down, colour):
    place = f'x="{x:.0f}" y="{y:.0f}" width="{across:.0f}" height="{down:.0f}"'
    return f'<rect {place} fill="{colour}"/>'


def dot(x, y, radius, colour):
    return f'<circle cx="{x:.0f}" cy="{y:.0f}" r="{radius}" fill="{colour}"/>'


def line(points, colour, more=""):
    path = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2" {more}/>'


def chart(width, height, shapes):
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    style = 'font-family="sans-serif" font-size="14" fill="#464646"'
    return "\n".join(
        [
            f'<svg {size} xmlns="http://www.w3.org/2000/svg" {style}>',
            box(0, 0, width, height, "#FFFFFF"),
            *shapes,
            "</svg>\n",
        ]
    )
