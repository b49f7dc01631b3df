// Time series of the last few minutes, and percentiles of an interval.

const SAMPLES_MAX = 300;
const WINDOW_MIN_SECONDS = 30;
const HEIGHT = 200;

const color = (name) => () => getComputedStyle(document.documentElement).getPropertyValue(name);

const LINEAR = { y: { range: (_, __, max) => [0, (max || 1) * 1.1] } };

// One outlier must not flatten the median.
export const LOGARITHMIC = {
  y: { distr: 3, range: (_, min, max) => [10 ** Math.floor(Math.log10(min || 1e3)), 10 ** Math.ceil(Math.log10((max || 1e5) * 1.01))] },
  axis: {
    splits: (_, __, min, max) => Array.from({ length: Math.round(Math.log10(max / min)) + 1 }, (_, power) => min * 10 ** power),
    filter: (_, ticks) => ticks,
  },
};

export class Chart {
  constructor(id, labels, format, scale = LINEAR) {
    const parent = document.getElementById(id);
    const axis = { stroke: color("--muted"), grid: { stroke: color("--line"), width: 1 }, ticks: { show: false } };
    const time = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hourCycle: "h23" });
    const series = labels.map((label, index) => ({
      label,
      stroke: color(`--series-${index + 1}`),
      width: 2,
      points: { show: false },
      // Without a cursor, the legend shows the latest sample.
      value: (_, value, column, at) => format((at == null ? this.data[column].at(-1) : value) ?? NaN),
    }));
    this.data = [[], ...labels.map(() => [])];
    const options = {
      width: parent.clientWidth,
      height: HEIGHT,
      cursor: { drag: { x: false } },
      scales: {
        x: { range: (_, min, max) => [Math.min(min, max - WINDOW_MIN_SECONDS), max] },
        y: scale.y,
      },
      axes: [
        { ...axis, size: 28, space: 90, values: (_, ticks) => ticks.map(time) },
        { ...axis, size: 60, values: (_, ticks) => ticks.map(format), ...scale.axis },
      ],
      series: [{ label: "time", value: (_, value) => (value == null ? "now" : time(value)) }, ...series],
    };
    this.plot = new uPlot(options, this.data, parent);
    new ResizeObserver(() => this.plot.setSize({ width: parent.clientWidth, height: HEIGHT })).observe(parent);
  }

  // `values` has one number per label, or null for a gap.
  push(milliseconds, values) {
    [milliseconds / 1000, ...values].forEach((value, column) => {
      if (this.data[column].push(value) > SAMPLES_MAX) this.data[column].shift();
    });
    this.plot.setData(this.data);
    this.plot.setLegend({ idx: this.plot.cursor.idx ?? null });
  }

  clear() {
    this.data.forEach((column) => (column.length = 0));
  }
}

// The quantiles of the samples between two histograms, each a list of [upper bound, count].
export function quantilesBetween(before, after, quantiles) {
  const earlier = new Map(before);
  const counts = after.map(([bound, count]) => [bound, count - (earlier.get(bound) ?? 0)]);
  const total = counts.reduce((sum, [, count]) => sum + count, 0);
  return quantiles.map((quantile) => {
    let seen = 0;
    return total > 0 ? counts.find(([, count]) => (seen += count) >= quantile * total)[0] : null;
  });
}
