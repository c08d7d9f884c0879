/** Prometheus metric types. */

export type Labels = { readonly [name: string]: string | number };
export type Sample = {
  readonly labels: Labels;
  readonly value: number;
  /** Appended to a histogram's name: `_bucket`, `_sum` or `_count`. */
  readonly suffix?: string;
};

export type Metric = {
  readonly name: string;
  readonly help: string;
  /** `untyped` is for names that predate the naming conventions for counters and gauges. */
  readonly type: "counter" | "gauge" | "histogram" | "untyped";
  readonly samples: readonly Sample[];
};
