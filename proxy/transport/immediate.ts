/** A `setImmediate` that the epoll loop can see, so that it does not block while a callback is pending. */
let pending = 0;

export const hasPendingImmediate = (): boolean => pending > 0;

export function scheduleImmediate(callback: () => void): void {
  pending++;
  setImmediate(() => {
    pending--;
    callback();
  });
}
