# Counts, and goes on from its last checkpoint. It knows nothing of Berth.
step=$(cat out/step-*/count 2> /dev/null | sort -n | tail -n 1)
echo "rank $RANK starts at step ${step:=0}"
while [ "$step" -lt "${STEPS:-20}" ]; do
    step=$((step + 1))
    sleep "${PAUSE:-0}"
    if [ "$RANK" = 0 ] && [ $((step % 5)) = 0 ]; then
        mkdir -p "out/step-$step"
        echo "$step" > "out/step-$step/count"
        touch "out/step-$step/done"
    fi
done
