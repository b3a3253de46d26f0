import { setTimeout } from "../real-time.js";

/** The slots of handlers that wait for room under `max_pending`. Only other jobs can make that room, so they get those slots. */

const LOANS_MAX = 100;

export class SlotLoans {
  readonly #loans = new Set<{ token: string; queue: string; childQueues: readonly string[] }>();

  /** How many slots are lent. One handler may wait in several calls at once. */
  get count(): number {
    return this.#loans.size && Math.min(new Set(Array.from(this.#loans, (loan) => loan.token)).size, LOANS_MAX);
  }

  lend(token: string, queue: string, childQueues: readonly string[], waitMs: number): void {
    const loan = { token, queue, childQueues };
    this.#loans.add(loan);
    setTimeout(() => this.#loans.delete(loan), waitMs).unref();
  }

  /** Returns those of the queues that may use lent slots. Further fan-outs would only wait as well. */
  borrowers(queues: readonly string[]): string[] {
    const waiting = new Set(Array.from(this.#loans, (loan) => loan.queue));
    for (const { childQueues } of this.#loans) for (const queue of childQueues) waiting.delete(queue);
    return queues.filter((queue) => !waiting.has(queue));
  }
}
