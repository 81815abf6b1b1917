"""Compare the theory of SSD-FL and D-FROST with measurements."""
