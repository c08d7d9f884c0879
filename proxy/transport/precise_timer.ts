/** A timer that the epoll loop can see. That loop delays other timers by up to 20 ms. */

/** Ascending `performance.now()` timestamps. */
const deadlines: number[] = [];

export const nextDeadline = (): number => deadlines[0] ?? Number.POSITIVE_INFINITY;

/** Returns a function that cancels the timer. */
export function setPreciseTimeout(callback: () => void, ms: number): () => void {
  const delay = Math.max(1, Math.round(ms));
  const deadline = performance.now() + delay;
  deadlines.splice(deadlines.findLastIndex((other) => other <= deadline) + 1, 0, deadline);
  let isPending = true;
  const cancel = () => {
    if (!isPending) return;
    isPending = false;
    clearTimeout(timer);
    deadlines.splice(deadlines.indexOf(deadline), 1);
  };
  const timer = setTimeout(() => {
    cancel();
    callback();
  }, delay);
  return cancel;
}

export const preciseSleep = (ms: number): Promise<void> =>
  new Promise((resolve) => void setPreciseTimeout(resolve, ms));
