"""What an operator does to a simulated cluster: change its members, or create it from the data of an earlier one."""
