"""Run the command line as `python -m fedscale.cli`."""

from fedscale.cli.main import main

if __name__ == "__main__":
    main()
