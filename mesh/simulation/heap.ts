/** A scheduled event. Events with equal times run in the order in which they were added. */
export interface ScheduledEvent {
  time: number
  sequence: number
  run(): void
}

/** A binary heap of events, earliest first. */
export class Heap {
  readonly #items: ScheduledEvent[] = []

  get size(): number {
    return this.#items.length
  }

  peek(): ScheduledEvent | undefined {
    return this.#items[0]
  }

  push(item: ScheduledEvent): void {
    const items = this.#items
    let i = items.push(item) - 1
    while (i > 0) {
      const up = (i - 1) >> 1
      if (isBefore(items[up]!, item)) break
      items[i] = items[up]!
      i = up
    }
    items[i] = item
  }

  pop(): ScheduledEvent | undefined {
    const items = this.#items
    const first = items[0]
    const last = items.pop()
    if (first === undefined || last === undefined || items.length === 0) return first
    let i = 0
    for (;;) {
      let down = 2 * i + 1
      if (down >= items.length) break
      if (down + 1 < items.length && isBefore(items[down + 1]!, items[down]!)) down++
      if (isBefore(last, items[down]!)) break
      items[i] = items[down]!
      i = down
    }
    items[i] = last
    return first
  }
}

function isBefore(a: ScheduledEvent, b: ScheduledEvent): boolean {
  return a.time < b.time || (a.time === b.time && a.sequence < b.sequence)
}
