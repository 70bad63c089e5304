# Real nodes under kills, partitions and packet loss.
# shellcheck shell=bash

step_faults() { run_suite test:faults test/faults/short/; }

step_long_faults() { run_suite test:faults --no-skips test/faults/long/; }

step_strategies() { run_suite test:faults --no-skips test/faults/strategies/; }

step_chaos() { npm run test:chaos -- --seed "$GRADMESH_TEST_SEED" --minutes 3; }

needs_chaos_script() { use_python; }
step_chaos_script() { npm run test:chaos -- script --seed "$GRADMESH_TEST_SEED"; }

step_counter() { npm run test:counter; }

step_backup() { GRADMESH_TEST_ACTORS=100000 run_suite test:faults --no-skips test/faults/long/actors/backup.test.ts; }
