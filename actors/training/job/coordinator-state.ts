export * from '../../jobs/coordinator/state.ts'
