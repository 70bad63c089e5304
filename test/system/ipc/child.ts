// The child of children.test.ts. It runs as a thread or as a process.
import { once } from 'node:events'
import { TooLargeError } from '../../../common/index.ts'
import { connectToParent } from '../../../system/ipc/index.ts'

export interface Child {
  calls: {
    /** Returns the sum of the values and of the parent's offset. */
    add(values: Float32Array): number
    /** Moves an array to the caller. */
    give(): Float32Array
    /** Returns the length that is left of that array. */
    kept(): number
    refuse(): void
    unserializable(): unknown
    waitForAbort(): void
    exit(code: number): void
    crash(): void
  }
}

export interface Parent {
  calls: { offset(): number }
  notices: { heard(what: string): void }
}

const array = Float32Array.of(1, 2, 3)

const parent = connectToParent<Parent, Child>({
  calls: {
    async add(values): Promise<number> {
      parent.notify('heard', `${values.length} values`)
      return values.reduce((a, b) => a + b, await parent.call('offset', undefined))
    },
    give(_, { transfer }) {
      transfer.push(array.buffer)
      return array
    },
    kept: () => array.length,
    refuse() {
      throw new TooLargeError('it is too large')
    },
    unserializable: () => () => {},
    async waitForAbort(_, { signal }) {
      await once(signal, 'abort')
      parent.notify('heard', 'abort')
    },
    exit: code => process.exit(code),
    crash: () =>
      new Promise<void>(() =>
        setImmediate(() => {
          throw new Error('a bug')
        })
      )
  }
})
