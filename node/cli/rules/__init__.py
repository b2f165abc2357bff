"""Commands about rules: write and try policies, observe assets, and publish what owners agree to and trust."""
