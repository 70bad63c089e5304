export * from '../../jobs/version.ts'
