export * from '../../jobs/coordinator/voter-change.ts'
