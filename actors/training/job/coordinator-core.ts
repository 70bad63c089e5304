export * from '../../jobs/coordinator/core.ts'
