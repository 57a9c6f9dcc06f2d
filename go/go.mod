module rsc.invalid/rsc

go 1.27
